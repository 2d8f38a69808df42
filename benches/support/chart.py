"""Bar charts and latency curves as SVG, without any library."""

from html import escape

WIDTH, BAR, GAP = 760, 18, 4
COLOURS = ("#3b6ea5", "#c1803a", "#5a9367", "#8a5a9e", "#a8484b")


def number(value):
    """Formats a value with three digits, and without an exponent."""
    if abs(value) >= 99.95 or isinstance(value, int) or value == 0:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 9.995 else f"{value:.2f}"


def bars(title, unit, groups, names=()):
    """Draws `groups`, [(title, [(name, value), ...]), ...], with one scale for each group. A value
    may be followed by the two ends of its interval. `names` fixes the order of the colours.
    """
    names = list(dict.fromkeys([*names, *(row[0] for _, rows in groups for row in rows)]))
    left = 45 + 8 * max(map(len, names), default=0)
    lines, y = [], 40
    for what, rows in groups:
        most = max((max(values) for _, *values in rows), default=0) or 1
        scale = (WIDTH - left - 90) / most
        lines.append(text(10, y + 12, what, "bold"))
        y += 20
        for who, value, *interval in rows:
            end = left + max(1, round(value * scale))
            colour = COLOURS[names.index(who) % len(COLOURS)]
            lines.append(text(30, y + 13, who))
            lines.append(
                f'<rect x="{left}" y="{y}" width="{end - left}" height="{BAR}" fill="{colour}"/>'
            )
            if interval and interval[0] != interval[1]:
                low, end = (left + max(1, round(bound * scale)) for bound in interval)
                whisker = f"M{low} {y + 5}v8m0-4H{end}m0-4v8"
                lines.append(f'<path d="{whisker}" fill="none" stroke="#222"/>')
            lines.append(text(end + 8, y + 13, f"{number(value)} {unit}".strip()))
            y += BAR + GAP
        y += GAP
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y + 10}" '
        f'font-family="sans-serif" font-size="13"><rect width="100%" height="100%" fill="white"/>'
    )
    heading = f'<g font-size="17">{text(10, 26, title, "bold")}</g>'
    return "\n".join([head, heading, *lines, "</svg>", ""])


def curves(title, unit, series):
    """Draws latencies by percentile; `series` is [(name, [(percentile, value), ...]), ...]."""
    left, top, width, height = 70, 40, 660, 300
    places = ("p50", "p75", "p90", "p95", "p99", "p99.9", "p99.99", "max")
    most = max((value for _, points in series for _, value in points), default=1) or 1
    lines = [text(10, 24, f"{title} ({unit})", "bold")]
    for index, place in enumerate(places):
        x = left + index * width // (len(places) - 1)
        lines.append(f'<line x1="{x}" y1="{top}" x2="{x}" y2="{top + height}" stroke="#ddd"/>')
        lines.append(text(x - 14, top + height + 18, place))
    for fraction in (0, 0.25, 0.5, 0.75, 1):
        y = top + height - round(fraction * height)
        lines.append(f'<line x1="{left}" y1="{y}" x2="{left + width}" y2="{y}" stroke="#ddd"/>')
        lines.append(text(8, y + 4, f"{fraction * most:,.3g}"))
    for number, (who, points) in enumerate(series):
        colour = COLOURS[number % len(COLOURS)]
        known = dict(points)
        path = " ".join(
            f"{left + index * width // (len(places) - 1)},"
            f"{top + height - round(known[place] / most * height)}"
            for index, place in enumerate(places)
            if place in known
        )
        lines.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        lines.append(text(left + 10, top + 16 + 18 * number, who, "bold", colour))
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{left + width + 40}" '
        f'height="{top + height + 40}" font-family="sans-serif" font-size="13">'
        f'<rect width="100%" height="100%" fill="white"/>'
    )
    return "\n".join([head, *lines, "</svg>", ""])


def text(x, y, words, weight="normal", colour="#222"):
    return (
        f'<text x="{x}" y="{y}" font-weight="{weight}" fill="{colour}">{escape(str(words))}</text>'
    )
