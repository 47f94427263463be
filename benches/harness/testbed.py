"""An upstream, and the instances of oncegate in front of it."""

import base64
import os
import time
from dataclasses import dataclass

from .certificate import SERVER_NAME, Certificate
from .client import Request
from .load import Server
from .nginx import MAX_CONNECTIONS
from .oncegate import Oncegate
from .processes import Workspace
from .upstream import SMALL, Upstream

# The settings for all requests but the usual payment. They have no keys and no access log.
PLAIN = {
    "server.max_connections": MAX_CONNECTIONS,
    "server.idle_timeout": "1h",
    "upstream.response_timeout": "15s",
    "upstream.max_execution": "20s",
    "upstream.max_connections": 1024,
    "defaults.max_response_body": "2MiB",
    "route": [{"name": "large", "path": "/large/{size}", "retention": "30s"}],
    "limits.body_memory": "1GiB",
    "log.level": "error",
    "log.format": "json",
}

# Without this setting, oncegate opens an upstream connection for each request.
WITH_REUSE = {"upstream.idle_reuse": "1s"}


@dataclass(kw_only=True)
class Proxy(Server):
    """A server that is an instance of oncegate."""

    instance: Oncegate


class Testbed(Workspace):
    """A workspace with an upstream, and with the keys that the starter file names."""

    def __init__(self, binary, *, has_https=False):
        super().__init__()
        self.binary = binary
        for name in ("oncegate.key", "oncegate-hash.key"):
            (self.directory / name).write_bytes(base64.b64encode(os.urandom(32)))
        self.certificate = Certificate(self) if has_https else None
        self.upstream = Upstream(self, self.certificate)

    def oncegate(self, store, settings=PLAIN, workers=1, app=None, *, has_https=False):
        """Starts an instance in front of the upstream, or of `app`, which is another `Server`.

        Without a `store`, it keeps its records in memory.
        """
        addresses = {
            "upstream.url": f"http://127.0.0.1:{(app or self.upstream).port}",
            "store.url": store.url if store else "memory:",
        }
        if has_https:
            addresses["upstream.url"] = f"https://127.0.0.1:{self.upstream.https_port}"
            addresses["upstream.tls"] = {"ca": str(self.certificate.file), "server_name": SERVER_NAME}
        instance = Oncegate(self, self.binary, settings | addresses, workers)

        # oncegate reuses connections once one has been idle for the second of `upstream.idle_reuse`.
        if "upstream.idle_reuse" in settings:
            Request("GET", SMALL.path).send(instance.port)
            time.sleep(1.2)

        return Proxy(
            instance.process,
            instance.port,
            upstream=None if app else self.upstream,
            has_lookup=settings.get("defaults.forward_auth") is not None,
            store=store,
            app=app,
            instance=instance,
        )
