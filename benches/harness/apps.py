"""Compares Python and Node apps that use idempotency middleware with the same apps behind oncegate."""

import os
import subprocess

from . import payment
from .processes import BenchmarkError, free_port
from .testbed import Server

APPS_DIR = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "apps")


def cases(testbed, target):
    """Installs the apps under `target`, starts them, and returns (server, workload, label) cases."""
    directory = os.path.join(target, "bench-apps")
    os.makedirs(directory, exist_ok=True)
    store_url, servers = testbed.new_redis_url(), {}
    for language, install in {"Python": python, "Node": node}.items():
        try:
            app = install(directory)
        except (OSError, subprocess.CalledProcessError) as error:
            raise BenchmarkError(f"cannot install the {language} app: {error} {getattr(error, 'stderr', '')}") from None

        bare = start(testbed, language, *app, redis_url="")
        proxy = testbed.tutorial(store_url, upstream=bare.port)
        proxy.uses_shared_upstream, proxy.extra_processes = False, [bare.process]
        servers[f"{language}, unprotected"] = bare
        servers[f"{language}, with middleware"] = start(testbed, language, *app, redis_url=testbed.new_redis_url())
        servers[f"{language}, behind oncegate"] = proxy
    return [(server, "first", label) for label, server in servers.items()]


def start(testbed, language, command, env, redis_url):
    """Starts an app, which uses its middleware unless `redis_url` is empty."""
    port = free_port()
    env = {**env, "PORT": str(port), "IDEMPOTENCY_REDIS": redis_url, "RESPONSE_BODY": payment.RESPONSE_BODY.decode()}
    server = Server(language, testbed.start(command(port), f"{language}-{port}", port, env), port)
    server.uses_shared_upstream = False
    return server


def install_python(directory):
    """Installs the Python apps' packages under `directory`, and returns the interpreter that has them."""
    venv = os.path.join(directory, "python")
    program = os.path.join(venv, "bin", "python")
    if not os.path.exists(os.path.join(venv, "bin", "pip")):
        run("python3", "-m", "venv", venv)
    run(program, "-m", "pip", "install", "--quiet", "-r", os.path.join(APPS_DIR, "requirements.txt"))
    return program


def python(directory):
    program = install_python(directory)
    command = lambda port: [
        program,
        "-m",
        "uvicorn",
        "app:app",
        "--app-dir",
        APPS_DIR,
        "--port",
        str(port),
        "--no-access-log",
        "--log-level",
        "warning",
        "--backlog",
        "4096",
    ]
    return command, {"PYTHONDONTWRITEBYTECODE": "1"}


def node(directory):
    install_dir = os.path.join(directory, "node")
    if not os.path.exists(os.path.join(install_dir, "ready")):
        os.makedirs(install_dir, exist_ok=True)
        for name in ("package.json", "package-lock.json"):
            with open(os.path.join(APPS_DIR, name)) as source, open(os.path.join(install_dir, name), "w") as copy:
                copy.write(source.read())
        run("npm", "ci", "--silent", "--no-audit", "--no-fund", cwd=install_dir)
        open(os.path.join(install_dir, "ready"), "w").close()
    return lambda port: ["node", os.path.join(APPS_DIR, "app.js")], {
        "NODE_PATH": os.path.join(install_dir, "node_modules")
    }


def run(*command, cwd=None):
    subprocess.run(command, cwd=cwd, check=True, capture_output=True, text=True)
