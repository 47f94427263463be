"""Puts the headline figures and their chart in the project's README."""

import textwrap

from harness import BENCHES, BenchmarkError
from harness.report import table

from .headlines import Headlines
from .tables import HTTPS, LOOKUP

README = BENCHES.parent / "README.md"
CHART = "docs/images/benchmark.svg"
START = "<!-- `benches/run compare --write` replaces the lines up to the next comment. -->"
END = "<!-- End of the measured figures. -->"


def update_readme(headlines: Headlines) -> None:
    before, _, rest = README.read_text(encoding="utf-8").partition(START)
    _, has_end, after = rest.partition(END)
    if not has_end:
        raise BenchmarkError(f"{README} lacks the lines {START} and {END}")

    README.write_text("\n\n".join([before + START, *paragraphs(headlines), END + after]), encoding="utf-8")


def paragraphs(headlines: Headlines) -> list[str]:
    figures = [
        ("Added latency, with a Redis that syncs each write", headlines.latency()),
        ("… to an `https://` API", headlines.latency(HTTPS)),
        ("Payments a second on one core", headlines.payments()),
        ("… with a lookup", headlines.payments(LOOKUP)),
        ("… to an `https://` API", headlines.payments(HTTPS)),
        ("Replays a second on one core", headlines.replays()),
    ]
    rows = [
        {
            "": label,
            "nginx, as a plain proxy": figure.nginx.text if figure.nginx else "–",
            "oncegate": figure.oncegate.text,
        }
        for label, figure in figures
    ]

    method = (
        f"[`benches/run compare`](benches/RESULTS.md) measured the {headlines.build} on {headlines.machine}, with an "
        f"API that answers at once. A sync took {headlines.sync_time}. The latencies exclude the lookup. A rate is one "
        "second divided by the proxy's own CPU time per request, on a Redis without persistence."
    )
    return [
        table(rows),
        f"![A bar chart of the added latency and the rates of nginx and oncegate]({CHART})",
        textwrap.fill(method, 120),
    ]
