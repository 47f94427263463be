"""Draws the README's chart."""

from html import escape

from .tables import LOOKUP

WIDTH, MARGIN, BAR_X, MAX_BAR_WIDTH, ROW_HEIGHT = 800, 24, 260, 430, 26
# The chart has its own background, so it stays legible when the page and the system use different themes.
STYLE = """
text { font-family: -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; font-size: 14px; fill: #1f2328 }
.title { font-size: 18px; font-weight: 600 } .group { font-weight: 600 } .label { text-anchor: end }
.note { font-size: 12px; fill: #59636e } .panel { fill: #ffffff; stroke: #d1d9e0 }
.oncegate { fill: #2f81f7 } .nginx { fill: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 } .panel { fill: #0d1117; stroke: #3d444d }
}
"""


def text(x, y, style, content):
    return f'<text x="{x}" y="{y}" class="{style}">{escape(content)}</text>'


def draw(headlines):
    # Title -> (note, {group's label: figure}). Each panel has its own scale.
    panels = {
        "Added latency": (
            "The median on one connection, with a Redis that syncs each write. Lower is better.",
            {"Payment": headlines.latency()},
        ),
        "Requests a second on one core": (
            "One second divided by the proxy's own CPU time per request. nginx only forwards. Higher is better.",
            {
                "Payments": headlines.payments(),
                "With a lookup": headlines.payments(LOOKUP),
                "Replays": headlines.replays(),
            },
        ),
    }

    elements, y = [], 38
    for title, (note, figures) in panels.items():
        elements += [text(MARGIN, y, "title", title), text(MARGIN, y + 21, "note", note)]
        y += 40

        highest = max(value.number for figure in figures.values() for value in figure.by_proxy().values())
        for label, figure in figures.items():
            elements.append(text(MARGIN, y + 15, "group", label))
            for proxy, value in figure.by_proxy().items():
                width = round(value.number / highest * MAX_BAR_WIDTH)
                elements += [
                    text(BAR_X - 10, y + 15, "label", proxy),
                    f'<rect x="{BAR_X}" y="{y}" width="{width}" height="20" rx="2" class="{proxy}"/>',
                    text(BAR_X + width + 8, y + 15, "value", value.text),
                ]
                y += ROW_HEIGHT
            y += 12
        y += 22

    note = f"Measured on {headlines.date} with the {headlines.build}, on {headlines.machine}."
    elements.append(text(MARGIN, y - 10, "note", note))

    height = y + 10
    body = "\n".join(elements)
    return f"""<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">
<title>Added latency and requests a second of nginx and oncegate</title>
<style>{STYLE}</style>
<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6" class="panel"/>
{body}
</svg>
"""
