"""Compares Python and Node apps that use idempotency middleware with the same apps behind oncegate."""

import os
import subprocess

from .processes import free_port
from .report import WORKLOADS
from .testbed import Server

APPS_DIR = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "apps")


def prepare(language, testbed, target, log_progress):
    """Installs the app under `target` and starts it with and without middleware. Returns None if installation fails."""
    directory = os.path.join(target, "bench-apps")
    os.makedirs(directory, exist_ok=True)
    try:
        command, env = (python if language == "python" else node)(directory)
    except (OSError, subprocess.CalledProcessError) as error:
        log_progress(f"skipping {language}: {error} {getattr(error, 'stderr', '') or ''}")
        return None
    app = {}
    for kind in ("bare", "middleware"):
        port = free_port()
        redis = "" if kind == "bare" else f"redis://127.0.0.1:{testbed.redis_port}/1"
        process = testbed.start(
            command(port), f"{language}-{kind}", port, {**env, "PORT": str(port), "IDEMPOTENCY_REDIS": redis}
        )
        app[kind] = Server(language, process, port)
        app[kind].uses_shared_upstream = False
    return app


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


def cases(app, testbed):
    """Returns (server, workload, label) cases. The bare app is first because it is the baseline."""
    proxy = testbed.oncegate("redis", upstream=app["bare"].port)
    proxy.uses_shared_upstream, proxy.extra_processes = False, [app["bare"].process]
    result = [(app["bare"], "unprotected", "bare app")]
    for workload in ("first", "replay"):
        result.append((app["middleware"], workload, f"with middleware, {WORKLOADS[workload]}"))
        result.append((proxy, workload, f"behind oncegate, {WORKLOADS[workload]}"))
    return result
