"""Compares Python and Node apps that use idempotency middleware with the same apps behind oncegate."""

from harness.apps import APPS, NODE_MODULES, PYTHON
from harness.load import CONNECTIONS, Case, Load, Server, alternate
from harness.payment import PAYMENT, RESPONSE_BODY, WITHOUT_LOOKUP
from harness.processes import free_port
from harness.report import section, table
from harness.stores import Redis
from harness.testbed import Testbed

from .tables import cost_cells

COMMANDS = {
    "Python": [PYTHON, "-m", "uvicorn", "app:app", "--no-access-log", "--log-level=warning", "--backlog=4096"],
    "Node": ["node", APPS / "app.js"],
}


def middleware(options):
    with Testbed(options.binary) as testbed:
        cases = {}
        for language, command in COMMANDS.items():
            app = start_app(testbed, command, redis=None)
            cases[f"{language}, unprotected"] = Case(app)
            cases[f"{language}, with middleware"] = Case(start_app(testbed, command, Redis(testbed)))
            cases[f"{language}, behind oncegate"] = Case(testbed.oncegate(Redis(testbed), WITHOUT_LOOKUP, app=app))

        results = alternate(cases, Load(options.seconds, PAYMENT), options.rounds)

    rows = [{"": label, **cost_cells(runs)} for label, runs in results.items()]
    return section(f"First executions of a usual payment in an app, {CONNECTIONS} connections, Redis", table(rows))


def start_app(testbed, command, redis):
    """Starts an app, which uses its middleware if it has a Redis."""
    port = free_port()
    env = {
        "PYTHONPATH": APPS,
        "UVICORN_PORT": str(port),
        "NODE_PATH": NODE_MODULES,
        "PORT": str(port),
        "IDEMPOTENCY_REDIS": redis.url if redis else "",
        "RESPONSE_BODY": RESPONSE_BODY,
    }
    return Server(testbed.start(command, port, env), port, store=redis)
