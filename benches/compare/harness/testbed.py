"""Starts the servers for a benchmark: the upstream, Redis, nginx, HAProxy and oncegate."""

import os
import resource
import socket
import threading
import time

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
  access_log off; keepalive_requests 1000000000; keepalive_timeout 3600s; http2_max_requests 1000000000;
  client_body_temp_path {directory}/{name}-1; proxy_temp_path {directory}/{name}-2;
  fastcgi_temp_path {directory}/{name}-3;
  uwsgi_temp_path {directory}/{name}-4; scgi_temp_path {directory}/{name}-5;
  {http_config}
}}
"""

NGINX_UPSTREAM = """
  default_type application/json; sendfile on; tcp_nopush on; open_file_cache max=100; open_file_cache_valid 1h;
  server {{
    listen 127.0.0.1:{port} backlog=16384; root {directory}/files;
    location = /status {{ stub_status; }}
    location = /held {{ proxy_pass http://127.0.0.1:{blocking_upstream}; proxy_read_timeout 10m; }}
    location = /200 {{ return 200 "{body}"; }}
    # nginx rejects a POST to a static file. Serve the file anyway.
    error_page 405 =200 $uri;
  }}
"""

NGINX_PROXY = """
  upstream api {{ server 127.0.0.1:{upstream}; keepalive 512; keepalive_requests 1000000000; keepalive_timeout 3600s; }}
  server {{
    listen 127.0.0.1:{port} backlog=16384; listen 127.0.0.1:{h2} http2;
    location / {{
      proxy_pass http://api; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr;
      proxy_buffer_size 16k; proxy_buffers 64 32k; proxy_max_temp_file_size 0;
    }}
  }}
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
  bind 127.0.0.1:{h2} proto h2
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

    def __init__(self, name, process, port, h2=None):
        self.name, self.process, self.port, self.h2 = name, process, port, h2 or port


class Testbed:
    """Owns all server processes of a run. Each has one worker unless stated otherwise."""

    def __init__(self, directory, binary, h2_load=None, minimal_proxy=None):
        """`binary` is the path to oncegate. `h2_load` and `minimal_proxy` are built from ../tools."""
        self.directory, self.processes = directory, []
        self.binary, self.h2_load, self.minimal_proxy = binary, h2_load, minimal_proxy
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
            body='{\\"id\\":\\"' + "x" * 191 + '\\"}',
        )
        self.upstream = self.nginx("upstream", http_config, self.upstream_port)
        self.redis_port = free_port()
        self.redis = self.start(
            [
                "redis-server",
                "--port",
                str(self.redis_port),
                "--bind",
                "127.0.0.1",
                "--save",
                "",
                "--appendonly",
                "no",
                "--dir",
                directory,
                "--maxclients",
                "1000",
            ],
            "redis",
            self.redis_port,
        )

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

    def plain_nginx(self, upstream=None):
        port, h2 = free_port(), free_port()
        http_config = NGINX_PROXY.format(port=port, h2=h2, upstream=upstream or self.upstream_port)
        return Server("nginx", self.nginx(f"nginx-{port}", http_config, port), port, h2)

    def haproxy(self):
        port, h2 = free_port(), free_port()
        text = HAPROXY_CONFIG.format(port=port, h2=h2, upstream=self.upstream_port, connections=MAX_CONNECTIONS)
        file = self.write(f"haproxy-{port}.conf", text)
        return Server("HAProxy", self.start(["haproxy", "-f", file, "-db"], f"haproxy-{port}", port), port, h2)

    def oncegate(self, store, upstream=None, binary=None, workers="1", timeout="1s", lease="5s", defaults=""):
        """Starts oncegate with the "memory", "redis" or "embedded" store, or with a store's URL."""
        port, admin = free_port(), free_port()
        url = {
            "memory": "memory:",
            # Another build may store its records differently.
            "redis": f"redis://127.0.0.1:{self.redis_port}/{3 if binary else 0}",
            "embedded": f"file:{self.directory}/{port}.db",
        }.get(store, store)
        file = self.write(
            f"oncegate-{port}.toml",
            ONCEGATE_CONFIG.format(
                port=port,
                admin=admin,
                upstream=upstream or self.upstream_port,
                store=url,
                connections=MAX_CONNECTIONS,
                timeout=timeout,
                lease=lease,
                defaults=defaults,
            ),
        )
        arguments = [binary or self.binary, "run", "--config", file]
        process = self.start(arguments, f"oncegate-{port}", port, {"TOKIO_WORKER_THREADS": workers})
        # The first instance on an empty Redis takes ten seconds to become ready.
        process.wait_until(lambda: returns_200(f"http://127.0.0.1:{admin}/readyz"), "become ready")
        enable_connection_reuse(port)
        server = Server(store, process, port)
        server.admin, server.config = admin, file
        return server

    def minimal(self, store):
        """Starts the minimal proxy with the "memory" or "redis" store."""
        port = free_port()
        url = {"memory": "memory:", "redis": f"redis://127.0.0.1:{self.redis_port}/2"}[store]
        arguments = [self.minimal_proxy, f"127.0.0.1:{port}", f"127.0.0.1:{self.upstream_port}", url]
        return Server(f"minimal proxy, {store}", self.start(arguments, f"minimal-{port}", port), port)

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
