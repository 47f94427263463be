"""Summarizes measurements, and formats them as Markdown."""

import statistics

MIB = 1 << 20


def median(measurements, field):
    return statistics.median(getattr(measurement, field) for measurement in measurements)


def spread(values, decimals=0):
    """Formats the median of `values`, with their range in parentheses."""
    style = f",.{decimals}f"
    return f"{statistics.median(values):{style}} ({min(values):{style}}–{max(values):{style}})"


def ratio(values, baselines):
    """Formats the spread of each round's value, relative to the baseline of the same round."""
    return spread([value / baseline for value, baseline in zip(values, baselines, strict=True)], decimals=2)


def cpu_ratio(measurements, baselines):
    return ratio([run.cpu for run in measurements], [run.cpu for run in baselines])


def table(rows):
    """Each row is a dictionary of cells by column title. Numbers are rounded to integers."""

    def line(cells):
        texts = (cell if isinstance(cell, str) else f"{cell:,.0f}" for cell in cells)
        return f"| {' | '.join(texts)} |"

    titles = list(rows[0])
    return "\n".join([line(titles), "|---" * len(titles) + "|", *(line(row.values()) for row in rows)])


def section(title, *paragraphs):
    return "\n\n".join([f"## {title}", *paragraphs]) + "\n"
