"""An API and the proxies in front of it, with the faults that they can have."""

import collections
import json
import signal
import time
from dataclasses import dataclass
from pathlib import Path

from harness.apps import APPS, PYTHON
from harness.client import Request
from harness.nginx import nginx_command
from harness.oncegate import Oncegate
from harness.payment import WITH_LOOKUP
from harness.processes import Workspace, free_port, run
from harness.stores import Redis

from .clients import sleep_until

GUNICORN = "gunicorn payments:wsgi --bind 127.0.0.1:{port} "
UVICORN = "uvicorn payments:asgi --limit-concurrency 20 --lifespan off --no-access-log --port {port}"

# Unlike config/nginx/nginx.conf, this does not tell oncegate whether a request has reached the API.
NGINX_SITE = """
  server {{
    listen 127.0.0.1:{port};
    if (-f {directory}/maintenance) {{ return 503; }}
    location / {{ proxy_pass http://127.0.0.1:{api}; }}
  }}
"""

SETTINGS = {key: WITH_LOOKUP[key] for key in ("upstream.health_uri", "defaults.scope", "defaults.forward_auth")}


@dataclass(frozen=True)
class Api:
    """How benches/apps/payments.py is served."""

    server: str = GUNICORN + "--workers 4"
    addresses: int = 1
    payment_seconds: float = 0.05


class Deployment(Workspace):
    """Clients connect to `ports`, which belong to the proxy that was started last."""

    def __init__(self, api):
        super().__init__()
        self.api = api
        self.api_ports = [free_port() for _ in range(api.addresses)]
        self.api_processes = []
        self.ports = []
        self.redis = None
        self.oncegate = None

    def start_api(self):
        env = {"PYTHONPATH": APPS, "PAYMENT_SECONDS": str(self.api.payment_seconds)}
        for port in self.api_ports:
            process = self.start([PYTHON, "-m", *self.api.server.format(port=port).split()], env=env)
            wait_until_healthy(process, port)
            self.api_processes.append(process)

    def start_nginx(self):
        self.ports = [free_port() for _ in self.api_ports]
        sites = "".join(
            NGINX_SITE.format(port=port, directory=self.directory, api=api)
            for port, api in zip(self.ports, self.api_ports, strict=True)
        )
        self.start(nginx_command(self, sites), self.ports[0])

    def start_redis(self):
        """Starts a Redis that syncs every write, and does so slowly during the fault `slow-sync`."""
        library = self.directory / "slow_sync.so"
        run("cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_sync.c"))

        env = {"LD_PRELOAD": library, "SLOW_SYNC": self.directory / "slow-sync"}
        self.redis = Redis(self, is_durable=True, env=env)

    def start_oncegate(self, binary):
        addresses = {
            "upstream.url": [f"http://127.0.0.1:{port}" for port in self.ports],
            "store.url": self.redis.url if self.redis else None,
        }
        self.oncegate = Oncegate(self, binary, SETTINGS | addresses)
        self.ports = [self.oncegate.port]
        wait_until_healthy(self.oncegate.process, self.oncegate.port)

    def restart(self, seconds, drain=0):
        """Fails the health check for `drain`, sends SIGTERM, and starts the API `seconds` later."""
        if drain:
            (self.directory / "check-fails").touch()
            time.sleep(drain)

        start_at = time.monotonic() + seconds
        while self.api_processes:
            self.api_processes.pop().stop()
        sleep_until(start_at)

        (self.directory / "check-fails").unlink(missing_ok=True)
        self.start_api()

    def fault(self, seconds, name):
        """Creates a file that makes a server misbehave, and removes it after `seconds`."""
        (self.directory / name).touch()
        time.sleep(seconds)
        (self.directory / name).unlink()

    def stall_redis(self, seconds):
        self.redis.process.child.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self.redis.process.child.send_signal(signal.SIGCONT)

    def executions(self):
        """Returns how often the API has executed each payment, by its number."""
        return collections.Counter(map(int, (self.directory / "ledger").read_text().split()))

    def records_left(self):
        """Returns the number of records that need a person: those without a stored success."""
        listing = json.loads(self.oncegate.command("keys", "list", "--format", "json"))
        return sum(record.get("upstream_status") != 201 for record in listing["records"])


def wait_until_healthy(process, port):
    process.wait_until(lambda: Request("GET", "/health").succeeds(port), "become healthy")
