"""A scenario's namespace, and a terminal in which the commands of the guides apply to it."""

import contextlib
import json
import os
import re
import shlex
import subprocess

from common import HERE, ROOT, TIMEOUT_SECONDS, wait_until


class CommandFailed(Exception):
    pass


def readiness(pod):
    return next((one for one in pod["status"].get("conditions", []) if one["type"] == "Ready"), {})


def container_status(pod, name):
    return next((one for one in pod["status"].get("containerStatuses", []) if one["name"] == name), {})


class Namespace:
    def __init__(self, scenario, home, tag):
        self.scenario, self.home, self.tag = scenario, home, tag
        self.name = f"oncegate-test-{scenario}-{tag}"
        self.project = home / "api"
        self.kubectl_command = ["kubectl", "--context", os.environ["KUBE_CONTEXT"], "--namespace", self.name]

    def create(self):
        self.project.mkdir(parents=True)
        self.kubectl("create", "namespace", self.name)
        self.kubectl("label", "namespace", self.name, "pod-security.kubernetes.io/enforce=restricted")
        wait_until("pods can be created", lambda: self.items("serviceaccounts"))

        self.kubectl("create", "configmap", "workload", f"--from-file={HERE}/workload.py")
        self.start_pod("driver")

    def start_pod(self, name):
        manifest = self.home / f"{name}.yaml"
        manifest.write_text(self.localize((HERE / manifest.name).read_text()))
        self.kubectl("apply", f"--filename={manifest}")
        self.kubectl("wait", f"pod/{name}", "--for=condition=Ready", f"--timeout={TIMEOUT_SECONDS}s")

    def delete(self):
        self.kubectl("delete", "namespace", self.name, "--wait=false", "--ignore-not-found")

    def describe(self):
        return self.shell(
            """set +e
            kubectl get pods,events
            for pod in $(kubectl get pods --output name); do
                kubectl logs "$pod" --all-containers --prefix --tail=20
            done
            true"""
        )

    def localize(self, text):
        """Puts the test's namespace, directories and images in a command or a manifest."""
        for printed, own in {
            r"(namespace:?) shop": rf"\1 {self.name}",
            r"~/src/oncegate": str(ROOT),
            r"(~|\$HOME)/": f"{self.home}/",
            r"image: example\.com/legacy-api": "image: python",
            re.escape("registry.example/oncegate"): "oncegate",
            r"image: (\w+)\S*": rf"image: localhost/oncegate-test/\1:{self.tag}",
        }.items():
            text = re.sub(printed, own, text)
        return text

    def shell(self, script):
        """Returns what `script` prints in the project's directory."""
        functions = f"""
            kubectl() {{ command {shlex.join(self.kubectl_command)} "$@"; }}
            helm() {{ command helm --kube-context "$KUBE_CONTEXT" --namespace {self.name} "$@"; }}
            curl() {{ command curl --noproxy '*' "$@"; }}
        """
        command = ["sh", "-ec", functions + self.localize(script)]
        result = subprocess.run(command, cwd=self.project, text=True, capture_output=True, timeout=TIMEOUT_SECONDS)
        if result.returncode:
            raise CommandFailed(f"{script}\n{result.stdout}{result.stderr}")
        return result.stdout

    def kubectl(self, *arguments):
        return self.shell(shlex.join(["kubectl", *arguments]))

    @contextlib.contextmanager
    def forwarded_port(self, command):
        """Runs a `kubectl port-forward` command with a free local port, and yields its URL."""
        _, *arguments = re.sub(r" \d+:", " :", self.localize(command)).split()
        with subprocess.Popen([*self.kubectl_command, *arguments], stdout=subprocess.PIPE, text=True) as forwarder:
            try:
                yield "http://" + re.search(r"127\.0\.0\.1:\d+", forwarder.stdout.readline())[0]
            finally:
                forwarder.terminate()

    def items(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "--output", "json"))["items"]

    def pods(self):
        """Returns the API's pods by name, except those whose containers have stopped for good."""
        phases = "--field-selector=status.phase!=Succeeded,status.phase!=Failed"
        return {pod["metadata"]["name"]: pod for pod in self.items("pods", "--selector=pod-template-hash", phases)}

    def ready_pods(self):
        return {name for name, pod in self.pods().items() if readiness(pod).get("status") == "True"}

    def count_events(self, pod, pattern):
        events = self.items("events", "--field-selector", f"involvedObject.name={pod['metadata']['name']}")
        return sum(event.get("count", 1) for event in events if re.search(pattern, event["message"]))
