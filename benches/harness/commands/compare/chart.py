"""Draws docs/images/benchmark.svg from the text of RESULTS.md."""

import re
from html import escape

from .scenarios import PAYMENT_TITLE

STORES = ("Redis", "PostgreSQL", "embedded")
# Group title -> {bar label: row label in RESULTS.md}
GROUPS = {
    "Proxy only": {"nginx": "nginx"},
    "First execution": {f"oncegate, {store}": f"oncegate, first execution, {store}" for store in STORES},
    "With a lookup": {
        "nginx, auth_request": "nginx, with a lookup",
        "oncegate, Redis": "oncegate, first execution, Redis, with a lookup",
    },
    "With reuse": {
        "nginx, proxy only": "nginx, with reuse",
        "oncegate, Redis": "oncegate, first execution, Redis, with reuse",
    },
    "Replay": {f"oncegate, {store}": f"oncegate, replay, {store}" for store in STORES},
}
WIDTH, MARGIN, BAR_X, MAX_BAR_WIDTH, ROW_HEIGHT = 800, 24, 320, 395, 28
# The chart has its own background, so it stays legible when the page and the system use different themes.
STYLE = """
text { font-family: -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; font-size: 14px; fill: #1f2328 }
.title { font-size: 18px; font-weight: 600 } .group { font-weight: 600 } .label { text-anchor: end }
.note { font-size: 12px; fill: #59636e } .panel { fill: #ffffff; stroke: #d1d9e0 }
.oncegate { fill: #2f81f7 } .other { fill: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 } .panel { fill: #0d1117; stroke: #3d444d }
}
"""


def read_rates(report):
    """Returns requests per second by row label."""
    table = report.split(f"## {PAYMENT_TITLE}\n\n")[1].split("\n\n")[0]
    header, _, *rows = ([value.strip() for value in line.split("|")[1:]] for line in table.splitlines())
    return {row[0]: int(row[header.index("requests/s")].replace(",", "")) for row in rows}


def text(x, y, style, content):
    return f'<text x="{x}" y="{y}" class="{style}">{escape(content)}</text>'


def draw(report):
    rates = read_rates(report)
    highest = max(rates[row] for bars in GROUPS.values() for row in bars.values())
    build = re.search(r"^Build: (.*)", report, re.M)[1]
    date, cores = re.search(r"Measured on (\S+): (\d+) cores", report).groups()

    elements = [
        text(MARGIN, 38, "title", "Requests per second with one worker"),
        text(MARGIN, 59, "note", f"{PAYMENT_TITLE}, with access logs and encrypted records. Higher is better."),
    ]

    y = 82
    for title, bars in GROUPS.items():
        elements.append(text(MARGIN, y + 15, "group", title))
        for label, row in bars.items():
            width = round(rates[row] / highest * MAX_BAR_WIDTH)
            style = "oncegate" if row.startswith("oncegate") else "other"
            elements += [
                text(BAR_X - 10, y + 15, "label", label),
                f'<rect x="{BAR_X}" y="{y}" width="{width}" height="20" rx="2" class="{style}"/>',
                text(BAR_X + width + 8, y + 15, "value", f"{round(rates[row], -2):,}"),
            ]
            y += ROW_HEIGHT
        y += 16

    notes = [
        f"Client, proxy, store and API share {cores} cores. Redis persistence is off.",
        "Each request to the API opens a connection, except with reuse. A replay does not reach the API.",
        "Reuse is nginx's default since 1.29.7. oncegate's bars with a lookup and with reuse are first executions.",
        f"Measured on {date} with the {build}",
    ]
    for note in notes:
        elements.append(text(MARGIN, y + 8, "note", note))
        y += 18

    height = y + 10
    body = "\n".join(elements)
    return f"""<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">
<title>Requests per second for oncegate and nginx</title>
<style>{STYLE}</style>
<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6" class="panel"/>
{body}
</svg>
"""
