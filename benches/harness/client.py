"""Sends single HTTP requests to servers on the loopback address."""

import contextlib
import http.client
from dataclasses import dataclass, field, replace

from . import BenchmarkError


@dataclass(frozen=True)
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: str


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    headers: dict[str, str] = field(default_factory=dict)
    body: str = ""

    def with_header(self, name, value):
        return replace(self, headers=self.headers | {name: value})

    def with_key(self, key):
        return self.with_header("Idempotency-Key", key)

    def send(self, port, timeout=60):
        """Returns the response, whatever its status. Raises a BenchmarkError if there is none."""
        try:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout)) as connection:
                connection.request(self.method, self.path, self.body.encode() or None, self.headers)
                response = connection.getresponse()
                return Response(response.status, response.headers, response.read().decode())
        except (OSError, http.client.HTTPException) as error:
            raise BenchmarkError(f"{self.method} {self.path} got no response: {error}") from error

    def fetch(self, port, timeout=60):
        """Returns the body of the response. Raises a BenchmarkError unless that is a success."""
        response = self.send(port, timeout)
        if not 200 <= response.status < 300:
            raise BenchmarkError(f"{self.method} {self.path} got {response.status}: {response.body}")
        return response.body

    def succeeds(self, port, timeout=2):
        try:
            self.fetch(port, timeout)
        except BenchmarkError:
            return False
        return True
