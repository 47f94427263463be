"""Starts the proxies that oncegate is compared with. Each has one worker.

Like oncegate, they open an upstream connection for each request by default.
"""

from harness.certificate import SERVER_NAME
from harness.load import Server
from harness.nginx import MAX_CONNECTIONS, nginx_command
from harness.processes import free_port

NGINX_PROXY = """
  upstream api {{ server 127.0.0.1:{upstream}; {keepalive} }}
  server {{
    listen 127.0.0.1:{port} backlog=16384;
    access_log {access_log};
    {https}
    # nginx closes a connection whose response body it has not read, so it asks with HEAD.
    location = /me {{
      internal; proxy_method HEAD; proxy_pass_request_body off; proxy_set_header Content-Length "";
      proxy_pass {scheme}://api; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr;
    }}
    location / {{
      auth_request {auth_request};
      proxy_pass {scheme}://api; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr;
      proxy_buffer_size 16k; proxy_buffers 64 32k; proxy_max_temp_file_size 0;
    }}
  }}
"""

# Like oncegate, nginx resumes TLS sessions by default.
NGINX_HTTPS = """
    proxy_ssl_protocols TLSv1.3; proxy_ssl_conf_command Groups X25519;
    proxy_ssl_verify on; proxy_ssl_name {name}; proxy_ssl_trusted_certificate {file};
"""

NGINX_KEEPALIVE = "keepalive 512; keepalive_requests 1000000000; keepalive_timeout 3600s;"
# This closes each connection after one request. Leaving out `keepalive` does so only before nginx 1.29.7.
NGINX_NO_KEEPALIVE = "keepalive 1; keepalive_requests 1;"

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
  option http-server-close
  option forwardfor
  http-reuse never
frontend clients
  bind 127.0.0.1:{port} backlog 16384
  default_backend api
backend api
  server api 127.0.0.1:{upstream}
"""


def start_nginx(testbed, *, has_log=False, has_lookup=False, has_reuse=False, has_https=False):
    port = free_port()
    site = NGINX_PROXY.format(
        port=port,
        scheme="https" if has_https else "http",
        upstream=testbed.upstream.https_port if has_https else testbed.upstream.port,
        https=NGINX_HTTPS.format(name=SERVER_NAME, file=testbed.certificate.file) if has_https else "",
        keepalive=NGINX_KEEPALIVE if has_reuse else NGINX_NO_KEEPALIVE,
        access_log=f"{testbed.new_path('access.log')} json" if has_log else "off",
        auth_request="/me" if has_lookup else "off",
    )
    process = testbed.start(nginx_command(testbed, NGINX_LOG_FORMAT + site), port)
    return Server(process, port, testbed.upstream, has_lookup)


def start_haproxy(testbed):
    port = free_port()
    config = HAPROXY_CONFIG.format(port=port, upstream=testbed.upstream.port, connections=MAX_CONNECTIONS)
    process = testbed.start(["haproxy", "-f", testbed.write("haproxy.conf", config), "-db"], port)
    return Server(process, port, testbed.upstream)
