"""Starts nginx, which the benchmarks use both as an API and as a proxy."""

import resource

# This is above the 10,000 connections of the largest benchmarks.
MAX_CONNECTIONS = 12_000
MAX_OPEN_FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]

CONFIG = """
worker_processes 1; daemon off; pid {prefix}.pid; error_log stderr warn;
worker_rlimit_nofile {files};
events {{ worker_connections {connections}; }}
http {{
  access_log off; keepalive_requests 1000000000; keepalive_timeout 3600s;
  client_body_temp_path {prefix}-1; proxy_temp_path {prefix}-2; fastcgi_temp_path {prefix}-3;
  uwsgi_temp_path {prefix}-4; scgi_temp_path {prefix}-5;
  {http}
}}
"""


def nginx_command(workspace, http):
    """Returns the command for an nginx with one worker. `http` is the content of that block."""
    # A proxy has two connections for each client.
    connections = 2 * MAX_CONNECTIONS
    config = CONFIG.format(prefix=workspace.new_path("nginx"), files=MAX_OPEN_FILES, connections=connections, http=http)
    return ["nginx", "-p", workspace.directory, "-c", workspace.write("nginx.conf", config)]
