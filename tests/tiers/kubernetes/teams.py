"""A team's files, the tool that deploys them, and the edits that the guide asks for."""

import json
import re
import secrets
import shutil

from common import HERE, ROOT, expect, replace_once
from guide import apply_diff, blocks

BLOCK = ROOT / "docker/kubernetes/example/oncegate.yaml"


class Team:
    """A subclass names its files: `deployment`, `service`, `probes`, and `block`, which has the store's address."""

    has_hook = False

    def __init__(self, namespace):
        self.namespace, self.project, self.shell = namespace, namespace.project, namespace.shell
        self.config = self.project / "oncegate.toml"

    def write(self, file, text):
        file.write_text(self.namespace.localize(text))

    def wait_for_pods(self, then=""):
        """Runs the guide's function, which `then` may use too."""
        [function] = blocks("1. Name", "sh")
        self.shell(function + then)
        expect("the number of pods after the wait", len(self.namespace.pods()), 2)

    def apply(self):
        self.shell("kubectl apply --kustomize .")

    def deploy(self):
        self.apply()
        self.wait_for_pods()

    def undo(self, revision=0):
        self.shell(f"kubectl rollout undo deployment/legacy-api --to-revision={revision}")

    def roll_back(self, revision=0):
        """Returns to a revision with the team's own tool, by default to the previous one."""
        self.undo(revision)

    def revision(self):
        [deployment] = self.namespace.items("deployments")
        return deployment["metadata"]["annotations"]["deployment.kubernetes.io/revision"]

    def oncegate(self, arguments):
        return self.shell(f"kubectl exec deployment/legacy-api -c oncegate -- oncegate {arguments}")

    def raise_store_timeout(self):
        """A busy machine can exceed the default."""
        replace_once(self.config, "\n[store]\n", '\n[store]\ntimeout = "7s"\n')

    def number_liveness_probe(self):
        [printed] = blocks("1. Name", "yaml")
        probe = re.compile(r"(livenessProbe:[\s{]+)(httpGet: {.*?})")
        old = probe.search(self.probes.read_text())
        replace_once(self.probes, old[0], old[1] + probe.search(printed)[2])

    def name_target_port(self):
        apply_diff(self.service, *blocks("1. Name", "diff service.yaml"))

    def create_config_and_store(self):
        self.shell("".join(blocks("2. Create", "sh")))
        replace_once(self.config, '[upstream]\nurl = "http://127.0.0.1:9000"\n', *blocks("2. Create", "toml fragment"))
        self.raise_store_timeout()

        copy, start = blocks("If you have no store", "sh")
        self.shell(copy)
        redis = self.project / "oncegate-redis.yaml"
        self.write(redis, redis.read_text())
        apply_diff(redis, *blocks("If you have no store", "diff oncegate-redis.yaml"))
        self.shell(start)

    def switch_port(self):
        self.shell(*blocks("5. Send", "sh"))
        apply_diff(self.deployment, *blocks("5. Send", "diff deployment.yaml"))

    def enforce(self):
        apply_diff(self.config, *blocks("6. Enforce", "diff oncegate.toml"))

    def write_finished_files(self):
        self.number_liveness_probe()
        self.create_config_and_store()
        self.add_block()
        self.switch_port()
        self.enforce()


class KustomizeTeam(Team):
    has_hook = True

    def __init__(self, namespace):
        super().__init__(namespace)
        self.deployment = self.service = self.probes = self.project / "api.yaml"
        self.block = self.project / "oncegate.yaml"
        self.kustomization = self.project / "kustomization.yaml"

        self.write(self.deployment, (HERE / "manifests.yaml").read_text())
        self.write(self.kustomization, "resources: [api.yaml]\n")

    def add_block(self):
        block = BLOCK.read_text()
        self.write(self.block, block.replace("metadata:\n", "metadata:\n  namespace: shop\n"))

        replace_once(self.block, "Seconds: 67", f"Seconds: {90 + 37}")
        apply_diff(self.block, *blocks("3. Add", "diff oncegate.yaml"))
        replace_once(self.block, "/app/your-hook", "python3 /srv/workload.py hook")

        [entries] = blocks("With Kustomize", "yaml")
        self.write(self.kustomization, f"{self.kustomization.read_text()}{entries}    namespace: shop\n")


class HelmTeam(Team):
    def __init__(self, namespace):
        super().__init__(namespace)
        self.deployment = self.block = self.project / "templates/deployment.yaml"
        self.service = self.project / "templates/service.yaml"
        self.probes = self.project / "chart-values.yaml"
        self.flags = ""

        self.shell("cd .. && helm create api")
        shutil.copy(HERE / "chart-values.yaml", self.project)
        self.insert_before("      containers:", "      shareProcessNamespace: true\n")
        self.insert_before("          imagePullPolicy:", "          command: [python3, /srv/workload.py, api]\n")

    def insert_before(self, line, text):
        replace_once(self.deployment, line, self.namespace.localize(text) + line)

    def apply(self):
        image = f"--set-string image.repository=localhost/oncegate-test/python,image.tag={self.namespace.tag}"
        self.shell(f"helm upgrade --install legacy-api . --values chart-values.yaml {image} {self.flags}")

    def undo(self, revision=0):
        super().undo(revision)
        if not self.shell("helm version --short").startswith("v3."):
            self.flags = "--force-conflicts"

    def roll_back(self, revision=0):
        self.shell(f"helm rollback legacy-api {revision}")

    def revision(self):
        return json.loads(self.shell("helm status legacy-api --output json"))["version"]

    def add_block(self):
        block = BLOCK.read_text()
        parts = r"( +terminationGrace.*?\n).*?( +lifecycle:.*?)( +- name: oncegate\n.*?) +volumes:"
        grace_period, lifecycle, container = re.search(parts, block, re.DOTALL).groups()

        self.insert_before("      containers:", grace_period)
        self.insert_before("          imagePullPolicy:", lifecycle)
        self.insert_before("      {{- with .Values.volumes }}", container)
        for diff in blocks("With Helm", "diff templates/deployment.yaml"):
            apply_diff(self.deployment, diff)

    def switch_port(self):
        replace_once(self.deployment, "{{ .Values.service.port }}", "8080")
        super().switch_port()


class RedisExample(Team):
    store = "redis"

    def __init__(self, namespace):
        super().__init__(namespace)
        self.config = self.project / "example/oncegate.toml"
        self.block = self.project / "example/oncegate.yaml"

        shutil.copytree(ROOT / "docker/kubernetes", self.project, dirs_exist_ok=True)
        for file in self.project.glob("*/*.yaml"):
            self.write(file, file.read_text())
        self.raise_store_timeout()

        overlay = {"resources": [self.store], "patches": [{"patch": (HERE / "example-api.yaml").read_text()}]}
        self.write(self.project / "kustomization.yaml", json.dumps(overlay))

        # The password is not valid in a URL.
        self.shell(f"STORE_PASSWORD=@/{secrets.token_hex()}\n" + "".join(blocks("2. Create", "sh")))


class PostgresqlExample(RedisExample):
    store = "postgresql"

    def __init__(self, namespace):
        super().__init__(namespace)
        self.block = self.project / "postgresql/kustomization.yaml"
        namespace.start_pod("postgresql")
