"""Sends requests at a fixed rate to a remote upstream whose connections are not reused.

benches/ports starts this module in an empty network namespace.
"""

import argparse
import asyncio
import collections
import contextlib
import http.client
import os
import re
import signal
import subprocess
import sys
import tempfile
import time

from .processes import BenchmarkError, Process, returns_200

PROXY_ADDRESS = "192.0.2.1"
UPSTREAM_ADDRESS = "192.0.2.2"
PORT = 8080
ADMIN_PORT = 9180

CLIENTS = 64
REQUEST_TIMEOUT = 10
# The results are counted in intervals of this many seconds.
INTERVAL = 10
# The target: the share of the rate that each interval must reach.
MIN_SHARE = 0.95

NGINX_CONFIG = """
daemon off; master_process off; user root; pid {directory}/nginx.pid; error_log stderr warn;
events {{ worker_connections 1000; }}
http {{
  access_log off;
  client_body_temp_path {directory}/1; proxy_temp_path {directory}/2; fastcgi_temp_path {directory}/3;
  uwsgi_temp_path {directory}/4; scgi_temp_path {directory}/5;
  server {{ listen 80 default_server backlog=4096; return 444; }}
  server {{
    listen 80; server_name api.test;
    location = /status {{ stub_status; }}
    location / {{ return 201 "paid"; }}
  }}
}}
"""

ONCEGATE_CONFIG = """
[server]
listen = "127.0.0.1:{port}"
[admin]
listen = "127.0.0.1:{admin}"
[upstream]
url = "http://{upstream}"
idle_reuse = "{idle_reuse}"
[store]
url = "memory:"
[log]
level = "error"
"""

PAYMENT = (
    "POST /payments HTTP/1.1\r\nHost: api.test\r\nAuthorization: Bearer 0123456789abcdef\r\n"
    "Idempotency-Key: payment-{number}\r\nContent-Length: 2\r\n\r\n{{}}"
)
UNKNOWN_HOST = "GET / HTTP/1.1\r\nHost: unknown.test\r\n\r\n"


def write(directory, name, text):
    path = os.path.join(directory, name)
    with open(path, "w") as file:
        file.write(text)
    return path


def run(command):
    subprocess.run(command.split(), check=True)


def start_upstream(directory, cleanup):
    """Starts nginx in a network namespace of its own, and links that to this one."""
    config = write(directory, "nginx.conf", NGINX_CONFIG.format(directory=directory))
    nginx = Process(["unshare", "--net", "nginx", "-c", config], os.path.join(directory, "nginx.out"))
    cleanup.callback(nginx.stop)
    nginx.wait_until(lambda: os.path.exists(os.path.join(directory, "nginx.pid")), "start")

    pid = nginx.child.pid
    run("ip link set lo up")
    run(f"ip link add name proxy0 type veth peer name api0 netns {pid}")
    run(f"ip address add {PROXY_ADDRESS}/24 dev proxy0")
    run("ip link set proxy0 up")
    run(f"nsenter --target {pid} --net ip address add {UPSTREAM_ADDRESS}/24 dev api0")
    run(f"nsenter --target {pid} --net ip link set api0 up")


def start_oncegate(directory, cleanup, options):
    text = ONCEGATE_CONFIG.format(port=PORT, admin=ADMIN_PORT, upstream=UPSTREAM_ADDRESS, idle_reuse=options.idle_reuse)
    command = [options.binary, "run", "--config", write(directory, "oncegate.toml", text)]
    oncegate = Process(command, os.path.join(directory, "oncegate.out"))
    cleanup.callback(oncegate.stop)
    oncegate.wait_until(lambda: returns_200(f"http://127.0.0.1:{ADMIN_PORT}/readyz"), "become ready")


def upstream_connections():
    """Returns the number of connections that nginx has accepted."""
    # The source port is outside the kernel's range, which oncegate may have used up.
    connection = http.client.HTTPConnection(UPSTREAM_ADDRESS, timeout=REQUEST_TIMEOUT, source_address=("", 20000))
    with contextlib.closing(connection):
        connection.request("GET", "/status", headers={"Host": "api.test"})
        status = connection.getresponse().read()
    return int(re.search(rb"requests\s+(\d+)", status).group(1))


async def exchange(reader, writer, request):
    """Sends a request, and returns the status of its response."""
    writer.write(request.encode())
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)content-length: (\d+)", head)
    await reader.readexactly(int(length.group(1)))
    return int(head.split()[1])


async def send_requests(requests, deadline):
    """Sends each (time, text) of `requests` at its time, or as soon after as possible. Yields the statuses."""
    reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
    with contextlib.closing(writer):
        for due, request in requests:
            await asyncio.sleep(due - time.monotonic())
            if time.monotonic() >= deadline:
                return
            yield await asyncio.wait_for(exchange(reader, writer, request), REQUEST_TIMEOUT)


async def measure(options):
    """Returns the number of payments with each status, for each interval."""
    start = time.monotonic()
    deadline = start + options.seconds
    intervals = collections.defaultdict(collections.Counter)

    # All clients take their next payment from this one schedule.
    numbers = range(options.rate * options.seconds)
    payments = ((start + number / options.rate, PAYMENT.format(number=number)) for number in numbers)

    async def client():
        async for status in send_requests(payments, deadline):
            interval = int(time.monotonic() - start) // INTERVAL
            intervals[interval][status] += 1

    async def stranger():
        requests = ((start + second, UNKNOWN_HOST) for second in range(options.seconds))
        async for status in send_requests(requests, deadline):
            if status != 502:
                raise BenchmarkError(f"a request for an unknown host got {status} instead of 502")

    await asyncio.gather(stranger(), *(client() for _ in range(CLIENTS)))
    return intervals


def print_report(options, intervals, connections):
    """Prints the results, and returns whether they meet the target."""
    payments = sum(sum(statuses.values()) for statuses in intervals.values())
    succeeded = sum(statuses[201] for statuses in intervals.values())
    print(f"Build: {options.build}. {payments:,} payments used {connections:,} upstream connections.\n")
    print("| Seconds | Successes/s | Share of the rate | Failures |")
    print("|---|---|---|---|")

    shares = []
    for interval in range(options.seconds // INTERVAL):
        statuses = intervals[interval]
        rate = statuses[201] / INTERVAL
        failures = sum(statuses.values()) - statuses[201]
        shares.append(rate / options.rate)
        print(f"| {interval * INTERVAL}–{(interval + 1) * INTERVAL} | {rate:,.0f} | {shares[-1]:.2f} | {failures} |")

    if connections < payments / 2:
        raise BenchmarkError("most connections were reused, so the run shows nothing")
    return succeeded == payments and min(shares) >= MIN_SHARE


def main():
    parser = argparse.ArgumentParser(prog="benches/ports")
    parser.add_argument("--binary", required=True, type=os.path.abspath)
    parser.add_argument("--build", default="custom binary", help="description of the binary, for the report")
    parser.add_argument("--rate", type=int, default=1000)
    parser.add_argument("--seconds", type=int, default=120)
    parser.add_argument("--idle-reuse", default="1s")
    options = parser.parse_args()
    if options.seconds < INTERVAL or options.rate < 1:
        parser.error(f"--seconds must be at least {INTERVAL}, and --rate at least 1")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="oncegate-bench-") as directory, contextlib.ExitStack() as cleanup:
        try:
            start_upstream(directory, cleanup)
            start_oncegate(directory, cleanup, options)
            intervals = asyncio.run(measure(options))
            is_met = print_report(options, intervals, upstream_connections())
        except BenchmarkError as error:
            sys.exit(str(error))
        except asyncio.TimeoutError:
            sys.exit(f"a request got no response within {REQUEST_TIMEOUT} seconds")

    if not is_met:
        sys.exit(f"missed the target: no failure, and at least {MIN_SHARE:.0%} of the rate in each interval")


if __name__ == "__main__":
    main()
