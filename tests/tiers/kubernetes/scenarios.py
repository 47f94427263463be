"""What a team does to its running site."""

import json
import re
import secrets
from concurrent.futures import ThreadPoolExecutor

from common import expect, replace_once, wait_until
from guide import apply_diff, blocks
from namespace import CommandFailed, container_status, readiness
from traffic import Traffic, protected, recovers, site_stays_up, unprotected


class Scenario:
    def __init__(self, team):
        self.team, self.namespace = team, team.namespace

    def install(self):
        self.team.deploy()
        self.traffic = Traffic(self.namespace)
        self.step = self.traffic.step

    def install_with_numeric_target_port(self):
        replace_once(self.team.service, "targetPort: http", "targetPort: 8080")
        self.install()

    def follow_transcript(self, transcript):
        """Returns whether the commands print the transcript's other lines, and how often their payment was executed."""
        [pay] = blocks("4. Test", "sh")
        commands = "".join(f"{command}\necho\n" for command in re.findall(r"(?m)^\$ (.*)", transcript))
        *output, key = self.team.shell(f'{pay}{commands}echo "$KEY"').splitlines()

        expected = re.findall(r"(?m)^[^$\n].*", transcript)
        return [line for line in output if line in expected] == expected, self.traffic.executions(key)

    def last_check(self):
        [transcript] = blocks("7. Check", "console")
        with self.namespace.forwarded_port("kubectl port-forward pod/driver :8000") as ingress:
            return self.follow_transcript(transcript.replace("https://api.example", ingress))

    def expect_refusal(self, action, message):
        try:
            action()
        except CommandFailed as error:
            expect(f"whether {message!r} is in {error}", message in str(error), True)
        else:
            raise AssertionError(f"expected a failure with {message!r}")

    def expect_clean_shutdowns(self):
        unknown = json.loads(self.team.oncegate("keys list --state unknown --format json"))
        expect("unknown outcomes", unknown["records"], [])

        hooks = self.namespace.items("events", "--field-selector", "reason=FailedPreStopHook")
        expect("failed hooks", [event["message"] for event in hooks], [])


class Guide(Scenario):
    """Follows the guide from its first step to the removal."""

    def run(self):
        self.install_with_numeric_target_port()
        self.prepare()
        original_files = {file: file.read_text() for file in self.team.project.rglob("*.yaml")}

        self.test_privately()
        before_switch = self.team.revision()
        self.switch_and_enforce()
        self.rotate_key()
        self.expect_clean_shutdowns()

        self.roll_back_past_switch(before_switch)
        self.remove(original_files)

    def prepare(self):
        with self.step("name the port", unprotected):
            self.team.number_liveness_probe()
            self.team.deploy()
            self.team.name_target_port()
            self.team.deploy()

        with self.step("create the configuration, which a second attempt leaves alone", unprotected):
            self.team.create_config_and_store()

            before = {file: file.read_text() for file in [self.team.config, *self.namespace.home.glob("*/*.key")]}
            init, secret = blocks("2. Create", "sh")
            self.expect_refusal(lambda: self.team.shell(init), "is not empty")
            self.expect_refusal(lambda: self.team.shell(secret), "already exists")
            expect("changed files", [file for file, text in before.items() if file.read_text() != text], [])

    def test_privately(self):
        with self.step("add oncegate, and test it privately", unprotected):
            self.team.add_block()
            self.team.apply()
            self.team.wait_for_pods(*blocks("4. Test", "sh wait"))

            [payment], [report] = blocks("4. Test", "console"), blocks("4. Test", "console eventually")
            with self.namespace.forwarded_port(*blocks("4. Test", "sh server=forward")) as url:
                expect(payment, self.follow_transcript(payment.replace("http://127.0.0.1:9181", url)), (True, 1))
            wait_until("the report counts only that payment", lambda: self.follow_transcript(report)[0])

    def switch_and_enforce(self):
        with self.step("send traffic through oncegate", unprotected):
            self.team.switch_port()
            self.team.deploy()

        with self.step("enforce", site_stays_up):
            self.team.enforce()
            self.team.apply()
            self.team.wait_for_pods(*blocks("6. Enforce", "sh"))

        with self.step("check that it works", protected):
            expect("the last check", self.last_check(), (True, 1))

    def rotate_key(self):
        def deploy_edit(heading):
            apply_diff(self.team.config, *blocks(heading, "diff", "encryption"))
            self.team.deploy()

        with self.step("rotate the encryption key", protected):
            expect("a payment", self.traffic.pay("old-key"), "201 executed")
            commands = blocks("2. Add", "sh", "encryption") + blocks("On Kubernetes", "sh", "encryption")
            self.team.shell("cd ~/shop-oncegate\n" + "".join(commands))

            deploy_edit("2. Add")
            deploy_edit("3. Encrypt")
            expect("a retry with both keys", self.traffic.pay("old-key"), "201 replayed")
            expect("a payment", self.traffic.pay("new-key"), "201 executed")

            deploy_edit("5. Remove")
            expect("a retry that needs the new key", self.traffic.pay("new-key"), "201 replayed")
            expect("a retry that needs the old key", self.traffic.pay("old-key"), "409 unknown")
            expect("executions", [self.traffic.executions(key) for key in ("old-key", "new-key")], [1, 1])

    def roll_back_past_switch(self, revision):
        with self.step("roll back past the switch", unprotected):
            self.team.roll_back(revision)
            self.team.wait_for_pods()

        with self.step("return to the enforcing revision", site_stays_up):
            self.team.roll_back()
            self.team.deploy()
            expect("the last check", self.last_check(), (True, 1))

    def remove(self, original_files):
        with self.step("remove oncegate in one deploy", unprotected):
            for file, text in original_files.items():
                file.write_text(text)
            self.team.config.unlink()
            self.team.deploy()

            expect("containers", [len(pod["spec"]["containers"]) for pod in self.namespace.pods().values()], [1, 1])


class Bypass(Scenario):
    """Sends traffic around oncegate in two ways, and follows the guide's remedies."""

    def run(self):
        self.install_with_numeric_target_port()
        self.skip_first_step()
        self.undo_adoption()

    def skip_first_step(self):
        with self.step("the last check fails with a numeric targetPort", unprotected):
            self.team.write_finished_files()
            self.team.deploy()
            expect("the last check", self.last_check(), (False, 2))

        with self.step("the ingress still uses an old pod after `rollout status`", site_stays_up):
            self.team.name_target_port()
            self.team.apply()
            output = self.team.shell(*blocks("On Kubernetes", "sh", "start-and-stop"))
            expect(f"whether this has a report: {output}", "create-payment" in output, True)

            expect("the last check", self.last_check(), (False, 2))
            self.team.wait_for_pods()

        with self.step("payments are protected after the guide's wait", protected):
            expect("the last check", self.last_check(), (True, 1))

    def undo_adoption(self):
        with self.step("undo to a revision without oncegate", unprotected):
            self.team.undo(revision=1)
            self.team.wait_for_pods()

        with self.step("deploy after the undo", site_stays_up):
            self.expect_refusal(self.team.apply, 'Duplicate value: "http"')

            [edit] = blocks("A deploy fails", "sh", "../troubleshooting")
            self.team.shell(f"export KUBE_EDITOR='sed -i /containerPort:/s/8080/9181/'\n{edit}")
            self.team.deploy()
            expect("the last check", self.last_check(), (True, 1))


class Operation(Scenario):
    """Applies the finished files at once, and then upgrades, makes mistakes and rolls back."""

    def run(self):
        self.install()
        with self.step("apply the finished files at once", site_stays_up):
            self.team.write_finished_files()
            self.team.deploy()

        self.upgrade()
        self.replace_pods("roll back", self.team.roll_back, has_new_route=False)
        self.replace_pods("undo the rollback", self.team.undo, has_new_route=True)
        self.expect_clean_shutdowns()

        self.typo()
        self.wrong_store()
        self.wrong_upstream_port()
        self.crash()

    def upgrade(self):
        replace_once(self.team.config, '"create-payment"', '"new-route"')
        self.replace_pods("upgrade", self.team.apply, has_new_route=True)

    def replace_pods(self, name, action, has_new_route):
        with self.step(name, protected):
            old, order_id = set(self.namespace.pods()), secrets.token_hex()
            expect("a payment on the old pods", self.traffic.pay(order_id), "201 executed")

            action()
            self.team.wait_for_pods()

            expect("pods that were not replaced", old & set(self.namespace.pods()), set())
            expect("whether the pods have the new route", "new-route" in self.team.oncegate("report"), has_new_route)
            expect("its retry on the new pods", self.traffic.pay(order_id), "201 replayed")

    def typo(self):
        def has_exited(pod):
            return container_status(pod, "oncegate").get("lastState", {}).get("terminated", {}).get("exitCode") == 78

        # Unlike `helm rollback`, an undo restores nothing but the pods' template.
        with self.step("a typo stalls the rollout", protected):
            self.deploy_mistake(self.team.config, "key.required", "key.requierd", has_exited, self.team.undo)

    def wrong_store(self):
        def does_not_start(pod):
            return self.namespace.count_events(pod, "Startup probe failed.*503") >= 5

        with self.step("a wrong store stalls the rollout", protected):
            [port] = re.findall(r":(?:6379|5432)/", self.team.block.read_text())
            self.deploy_mistake(self.team.block, port, f"-mistyped{port}", does_not_start, self.team.roll_back)

    def wrong_upstream_port(self):
        def api_is_unready(pod):
            failures = self.namespace.count_events(pod, "Readiness probe failed.*statuscode: 50[23]")
            return container_status(pod, "oncegate").get("ready") and failures >= 5

        with self.step("a wrong upstream port stalls the rollout", protected):
            self.deploy_mistake(self.team.config, "0.1:8080", "0.1:8081", api_is_unready, self.team.roll_back)

    def deploy_mistake(self, file, old, new, has_failed, roll_back):
        """Waits until `has_failed` accepts the new pod, rolls back, and deploys the corrected file."""
        healthy = set(self.namespace.pods())
        replace_once(file, old, new)
        self.team.apply()

        wait_until(
            "the new pod fails",
            lambda: any(has_failed(pod) for name, pod in self.namespace.pods().items() if name not in healthy),
        )
        expect("the pods in service", self.namespace.ready_pods(), healthy)

        roll_back()
        deleted, kept = healthy
        self.delete_during_payment(deleted)
        expect("the old pods in service", self.namespace.ready_pods() & healthy, {kept})
        self.expect_clean_shutdowns()

        replace_once(file, new, old)
        self.team.deploy()

    def delete_during_payment(self, pod):
        """The payment takes longer than the API would run without the block's hook."""
        order_id, address = f"slow-{pod}", self.namespace.pods()[pod]["status"]["podIP"]
        with ThreadPoolExecutor() as pool:
            payment = pool.submit(self.traffic.pay, order_id, f"{address}:9181")
            wait_until("the payment is running", lambda: self.traffic.executions(order_id))
            self.namespace.kubectl("delete", "pod", pod)
        self.team.wait_for_pods()

        expect("the payment", [payment.result(), self.traffic.pay(order_id)], ["201 executed", "201 replayed"])
        expect("runs of the team's own hook", self.traffic.executions(pod), int(self.team.has_hook))

    def crash(self):
        def is_unknown():
            retry = self.traffic.pay("crash")
            expect(f"executions after {retry}", self.traffic.executions("crash"), 1)
            return retry == "409 unknown"

        with self.step("oncegate crashes", recovers):
            before = self.namespace.pods()
            # The API executes this payment, and kills oncegate before it responds.
            wait_until("the lease has expired", is_unknown)
            wait_until("the same pods are ready", lambda: self.namespace.ready_pods() == set(before))

            # A pod's condition has the time of its last change.
            changed = [pod for name, pod in self.namespace.pods().items() if readiness(pod) != readiness(before[name])]
            restarts = [[container_status(pod, one)["restartCount"] for one in ("api", "oncegate")] for pod in changed]
            expect("restarts of the API and of oncegate in the pods that were unready", restarts, [[0, 1]])


class Example(Operation):
    """Installs a complete example, and repeats the steps that depend on the store."""

    def run(self):
        self.install()
        self.upgrade()
        self.wrong_store()
        self.crash()
