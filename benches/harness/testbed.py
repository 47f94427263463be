"""Starts the servers for a benchmark: the upstream, Redis, nginx, HAProxy and oncegate."""

import base64
import itertools
import os
import re
import resource
import socket
import threading
import time
import urllib.request

from . import payment
from .payment import Scope
from .processes import Process, returns_200, free_port

SIZES = {"200": 200, "64k": 64 << 10, "1m": 1 << 20}


class BlockingUpstream:
    """An upstream that never responds, used to keep a request in progress."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.held = []
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            self.held.append(self.listener.accept()[0])

    def close_all(self):
        while self.held:
            self.held.pop().close()


NGINX_CONFIG = """
worker_processes 1; daemon off; pid {directory}/{name}.pid; error_log {directory}/{name}.log warn;
worker_rlimit_nofile {files};
events {{ worker_connections {connections}; }}
http {{
  access_log off; keepalive_requests 1000000000; keepalive_timeout 3600s;
  client_body_temp_path {directory}/{name}-1; proxy_temp_path {directory}/{name}-2;
  fastcgi_temp_path {directory}/{name}-3;
  uwsgi_temp_path {directory}/{name}-4; scgi_temp_path {directory}/{name}-5;
  {http_config}
}}
"""

NGINX_UPSTREAM = """
  default_type application/json; sendfile on; tcp_nopush on; open_file_cache max=100; open_file_cache_valid 1h;
  log_format newline "";
  server {{
    listen 127.0.0.1:{port} backlog=16384; root {directory}/files;
    location = /status {{ stub_status; }}
    location = /health {{ access_log {health_log} newline; return 200; }}
    {payment}
    location = /held {{ proxy_pass http://127.0.0.1:{blocking_upstream}; proxy_read_timeout 10m; }}
    location = /200 {{ return 200 "{body}"; }}
    # nginx rejects a POST to a static file. Serve the file anyway.
    error_page 405 =200 $uri;
  }}
"""

NGINX_PROXY = """
  upstream api {{ server 127.0.0.1:{upstream}; keepalive 512; keepalive_requests 1000000000; keepalive_timeout 3600s; }}
  server {{
    listen 127.0.0.1:{port} backlog=16384;
    access_log {access_log};
    # nginx closes a connection whose response body it has not read, so it asks with HEAD.
    location = /me {{
      internal; proxy_method HEAD; proxy_pass_request_body off; proxy_set_header Content-Length "";
      proxy_pass http://api; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr;
    }}
    location / {{
      auth_request {auth_request};
      proxy_pass http://api; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr;
      proxy_buffer_size 16k; proxy_buffers 64 32k; proxy_max_temp_file_size 0;
    }}
  }}
"""

# The fields of oncegate's access log that nginx has. It writes each line at once, which is its default.
NGINX_LOG_FORMAT = """
  log_format json escape=json '{"timestamp":"$time_iso8601","client":"$http_x_forwarded_for",'
    '"method":"$request_method","path":"$uri","status":$status,"duration":$request_time,'
    '"upstream":"$upstream_response_time","bytes":$body_bytes_sent,"trace":"$http_traceparent",'
    '"request_id":"$http_x_request_id"}';
"""

HAPROXY_CONFIG = """
global
  nbthread 1
  no strict-limits
  maxconn {connections}
defaults
  mode http
  timeout connect 5s
  timeout client 1h
  timeout server 1h
  timeout http-keep-alive 1h
  option http-keep-alive
  option forwardfor
  http-reuse always
frontend clients
  bind 127.0.0.1:{port} backlog 16384
  default_backend api
backend api
  server api 127.0.0.1:{upstream} pool-max-conn -1
"""

ONCEGATE_CONFIG = """
[server]
listen = "127.0.0.1:{port}"
max_connections = {connections}
idle_timeout = "1h"
[admin]
listen = "127.0.0.1:{admin}"
[upstream]
url = "http://127.0.0.1:{upstream}"
response_timeout = "15s"
max_execution = "20s"
max_connections = 1024
[store]
url = "{store}"
timeout = "{timeout}"
[defaults]
lease = "{lease}"
max_response_body = "2MiB"
{defaults}
[[route]]
name = "large"
path = "/large/{{size}}"
retention = "30s"
[limits]
body_memory = "1GiB"
[log]
level = "error"
format = "json"
"""

# Above the 10,000 connections of the largest scenarios.
MAX_CONNECTIONS = 12000
MAX_OPEN_FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]


def enable_connection_reuse(port):
    """oncegate reuses upstream connections once one has stayed idle for `upstream.idle_reuse`, which is one second."""
    returns_200(f"http://127.0.0.1:{port}/200")
    time.sleep(1.2)


class Server:
    """A server that receives load."""

    def __init__(self, name, process, port, has_lookup=False):
        """`has_lookup` says that the server asks the upstream for the caller of each request."""
        self.name, self.process, self.port, self.has_lookup = name, process, port, has_lookup
        # The store whose CPU is measured, if it is not the testbed's Redis.
        self.store = None


class Testbed:
    """Owns all server processes of a run. Each has one worker unless stated otherwise."""

    def __init__(self, directory, binary):
        """`binary` is the path to oncegate."""
        self.directory, self.binary, self.processes = directory, binary, []
        self.redis_databases, self.status_queries = itertools.count(1), 0
        self.health_log = os.path.join(directory, "health.log")
        for name in ("oncegate.key", "oncegate-hash.key"):
            self.write(name, base64.b64encode(os.urandom(32)).decode())
        self.blocking_upstream = BlockingUpstream()
        files = os.path.join(directory, "files", "large")
        os.makedirs(files)
        for name, size in SIZES.items():
            with open(os.path.join(files, name), "w") as file:
                file.write("x" * size)
        self.upstream_port = free_port()
        http_config = NGINX_UPSTREAM.format(
            port=self.upstream_port,
            directory=directory,
            blocking_upstream=self.blocking_upstream.port,
            health_log=self.health_log,
            payment=payment.nginx_locations(),
            body='{\\"id\\":\\"' + "x" * 191 + '\\"}',
        )
        self.upstream = self.nginx("upstream", http_config, self.upstream_port)
        self.redis_port = free_port()
        self.redis = self.start_redis(self.redis_port, "--appendonly", "no")

    def start_redis(self, port, *persistence):
        network = ["--port", str(port), "--bind", "127.0.0.1", "--maxclients", "1000"]
        files = ["--dir", self.directory, "--save", "", *persistence]
        return self.start(["redis-server", *network, *files], f"redis-{port}", port)

    def start(self, arguments, name, port, env=None, cwd=None):
        process = Process(arguments, os.path.join(self.directory, f"{name}.out"), port, env, cwd)
        self.processes.append(process)
        return process

    def nginx(self, name, http_config, port):
        file = self.write(
            f"{name}.conf",
            NGINX_CONFIG.format(
                name=name,
                directory=self.directory,
                connections=2 * MAX_CONNECTIONS,
                files=MAX_OPEN_FILES,
                http_config=http_config,
            ),
        )
        return self.start(["nginx", "-p", self.directory, "-c", file], name, port)

    def upstream_requests(self):
        """Returns the upstream's number of requests, excluding health checks and these queries."""
        while True:
            # Each health check logs one byte. One that arrives during the query may or may not be in the total.
            health_checks = os.path.getsize(self.health_log)
            self.status_queries += 1
            with urllib.request.urlopen(f"http://127.0.0.1:{self.upstream_port}/status") as status:
                total = int(re.search(r"\d+ \d+ (\d+)", status.read().decode())[1])
            if health_checks == os.path.getsize(self.health_log):
                return total - health_checks - self.status_queries

    def plain_nginx(self, access_log=False, has_lookup=False):
        port = free_port()
        log = f"{self.directory}/access-{port}.log json" if access_log else "off"
        http_config = NGINX_LOG_FORMAT + NGINX_PROXY.format(
            port=port, upstream=self.upstream_port, access_log=log, auth_request="/me" if has_lookup else "off"
        )
        return Server("nginx", self.nginx(f"nginx-{port}", http_config, port), port, has_lookup)

    def haproxy(self):
        port = free_port()
        text = HAPROXY_CONFIG.format(port=port, upstream=self.upstream_port, connections=MAX_CONNECTIONS)
        file = self.write(f"haproxy-{port}.conf", text)
        return Server("HAProxy", self.start(["haproxy", "-f", file, "-db"], f"haproxy-{port}", port), port)

    def new_redis_url(self):
        """Returns an empty database. Instances with different scopes or keys cannot share one."""
        return f"redis://127.0.0.1:{self.redis_port}/{next(self.redis_databases)}"

    def new_embedded_url(self):
        return f"file:{self.directory}/{os.urandom(4).hex()}.db"

    def tutorial(self, store_url, scope=Scope.TOKEN, upstream=None, binary=None, workers="1", encryption=True):
        """Starts oncegate with the tutorial's file. The load generator takes the place of the load balancer."""
        port, admin = free_port(), free_port()
        env = {
            "TOKIO_WORKER_THREADS": workers,
            "ONCEGATE_LISTEN": f"127.0.0.1:{port}",
            "ONCEGATE_TRUSTED_PROXIES": "127.0.0.1/32",
            "ONCEGATE_UPSTREAM": f"http://127.0.0.1:{upstream or self.upstream_port}",
            "ONCEGATE_STORE": store_url,
        }
        configuration = payment.configuration(admin, scope, encryption)
        server = self.start_oncegate(store_url, configuration, port, admin, binary, env)
        server.has_lookup = scope is Scope.LOOKUP
        return server

    def oncegate(self, store, timeout="1s", lease="5s", defaults=""):
        """Starts oncegate without keys or an access log. `store` is "memory", "redis", "embedded" or a URL."""
        port, admin = free_port(), free_port()
        url = {
            "memory": "memory:",
            "redis": f"redis://127.0.0.1:{self.redis_port}/0",
            "embedded": self.new_embedded_url(),
        }.get(store, store)
        text = ONCEGATE_CONFIG.format(
            port=port,
            admin=admin,
            upstream=self.upstream_port,
            store=url,
            connections=MAX_CONNECTIONS,
            timeout=timeout,
            lease=lease,
            defaults=defaults,
        )
        return self.start_oncegate(store, text, port, admin)

    def start_oncegate(self, name, configuration, port, admin, binary=None, env=None):
        file = self.write(f"oncegate-{port}.toml", configuration)
        arguments = [binary or self.binary, "run", "--config", file]
        process = self.start(arguments, f"oncegate-{port}", port, {"TOKIO_WORKER_THREADS": "1", **(env or {})})
        # The first instance on an empty Redis takes ten seconds to become ready.
        process.wait_until(lambda: returns_200(f"http://127.0.0.1:{admin}/readyz"), "become ready")
        enable_connection_reuse(port)
        server = Server(name, process, port)
        server.admin, server.config = admin, file
        return server

    def write(self, name, text):
        file = os.path.join(self.directory, name)
        with open(file, "w") as out:
            out.write(text)
        return file

    def stop(self, process):
        process.stop()
        self.processes.remove(process)

    def close(self):
        for process in reversed(self.processes):
            process.stop()
