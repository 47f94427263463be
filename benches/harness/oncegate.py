"""Configures and starts oncegate.

Settings are a dictionary with dotted keys, such as `{"store.url": "memory:"}`, so that `|` combines
them. A value of None leaves its key out.
"""

import json
import time
import tomllib

from .client import Request
from .processes import free_port, run

ADMIN_TOKEN = "admin-token-of-the-benchmark"


class Oncegate:
    """An instance that is ready for requests."""

    def __init__(self, workspace, binary, settings, workers=None):
        self.binary = binary
        self.port = free_port()
        self.admin_port = free_port()
        self.settings = settings | {
            # A local client gets forwarding headers only if it is listed, and the other proxies add them too.
            "server.trusted_proxies": ["127.0.0.1/32"],
            "server.listen": f"127.0.0.1:{self.port}",
            "admin.listen": f"127.0.0.1:{self.admin_port}",
            "admin.token": ADMIN_TOKEN,
        }
        self.file = workspace.write("oncegate.toml", format_settings(self.settings))

        env = {"TOKIO_WORKER_THREADS": str(workers)} if workers else {}
        self.process = workspace.start([binary, "run", "--config", self.file], self.port, env)
        self.process.wait_until(lambda: Request("GET", "/readyz").succeeds(self.admin_port), "become ready")

    def admin(self, path):
        """Returns the body of the admin API's response."""
        return Request("GET", path, {"Authorization": f"Bearer {ADMIN_TOKEN}"}).fetch(self.admin_port)

    def command(self, *arguments):
        """Returns the output of a subcommand that acts on this instance."""
        return run(self.binary, *arguments, "--config", self.file)

    def time_command(self, *arguments: str) -> float:
        """Runs a subcommand, and returns its duration in seconds."""
        started = time.monotonic()
        self.command(*arguments)
        return time.monotonic() - started

    def reload(self, changes):
        self.settings |= changes
        self.file.write_text(format_settings(self.settings))
        self.command("reload")


def read_settings(file):
    sections = tomllib.loads(file.read_text())
    routes = sections.pop("route")
    settings = {f"{name}.{key}": value for name, section in sections.items() for key, value in section.items()}
    return settings | {"route": routes}


def format_settings(settings, separator="\n"):
    return separator.join(f"{key} = {format_value(value)}" for key, value in settings.items() if value is not None)


def format_value(value):
    if isinstance(value, dict):
        return "{" + format_settings(value, separator=", ") + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(format_value, value)) + "]"
    # TOML accepts the strings, numbers and booleans of JSON.
    return json.dumps(value)
