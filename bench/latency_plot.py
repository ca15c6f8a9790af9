"""Draws the results of `latency.py` as an SVG with two log-log panels."""

from math import log

PANEL_WIDTH, PANEL_HEIGHT = 330, 270
LATENCY_TICKS_MS = [0.01, 0.1, 1, 10, 100]
RATE_TICKS = [2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000]

# The image has its own background, since a page's theme may differ from the system's.
STYLE = """\
<style>
  svg { --bg: #f4f6f7; --grid: #d9dfe3; --ink: #14191f; --c0: #66717b; --c1: #8f6300; --c2: #0b7a66; --c3: #2b62c9; --c4: #a2407f; }
  @media (prefers-color-scheme: dark) {
    svg { --bg: #1a2027; --grid: #323c46; --ink: #e8ecef; --c0: #b4bdc5; --c1: #d3a23e; --c2: #5fcdb5; --c3: #7aa2f0; --c4: #dd82b5; }
  }
  text { fill: var(--ink); }
  path { stroke: var(--grid); }
  polyline { fill: none; stroke: currentColor; stroke-width: 2; }
  circle { fill: currentColor; stroke: currentColor; stroke-width: 1.5; }
  .baseline polyline { stroke-dasharray: 5 4; }
  .saturated { fill: var(--bg); }
</style>
<rect width="100%" height="100%" rx="10" style="fill: var(--bg)"/>"""


def document(title, height, elements):
    attributes = f'viewBox="0 0 840 {height}" role="img" font-family="system-ui, sans-serif" font-size="14"'
    root = f'<svg xmlns="http://www.w3.org/2000/svg" {attributes}>'
    return "\n".join([root, f"<title>{title}</title>", STYLE, *elements, "</svg>\n"])


def log_position(value, low, high):
    """The position on a logarithmic axis, clamped to the range from 0 to 1."""
    return min(1, max(0, log(value / low) / log(high / low)))


def text(x, y, content, anchor="middle", weight="normal"):
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" font-weight="{weight}">{content}</text>'


def marker(x, y, saturated):
    attributes = 'r="4.5" class="saturated"' if saturated else 'r="2"'
    return f'<circle cx="{x}" cy="{y}" {attributes}/>'


def curve(index, name, positions, markers=""):
    kind = "tidegate" if name.startswith("Tidegate") else "baseline"
    points = " ".join(f"{x},{y}" for x, y in positions)
    return f'<g class="{kind}" style="color: var(--c{index})"><polyline points="{points}"/>{markers}</g>'


def panel(left, title, field, curves):
    rates = [point.rate for points in curves.values() for point in points]

    def x(rate):
        return round(PANEL_WIDTH * log_position(rate, min(rates) / 1.15, max(rates) * 1.15), 1)

    def y(latency):
        return round(PANEL_HEIGHT * (1 - log_position(latency, LATENCY_TICKS_MS[0], LATENCY_TICKS_MS[-1])), 1)

    yield f'<g transform="translate({left} 44)">'
    yield text(PANEL_WIDTH / 2, -16, title, weight="bold")
    yield text(PANEL_WIDTH / 2, PANEL_HEIGHT + 42, "Offered requests per second, on one core")

    for latency in LATENCY_TICKS_MS:
        label = f"≥{latency} ms" if latency == LATENCY_TICKS_MS[-1] else f"{latency} ms"
        yield f'<path d="M0 {y(latency)}h{PANEL_WIDTH}"/>' + text(-6, y(latency) + 5, label, "end")
    for rate in RATE_TICKS:
        if rate <= max(rates):
            yield f'<path d="M{x(rate)} 0v{PANEL_HEIGHT}"/>' + text(x(rate), PANEL_HEIGHT + 20, f"{rate // 1000}k")

    for index, (name, points) in enumerate(curves.items()):
        positions = [(x(point.rate), y(getattr(point, field))) for point in points]
        markers = "".join(marker(*position, point.saturated) for position, point in zip(positions, points))
        yield curve(index, name, positions, markers)
    yield "</g>"


def legend(names):
    slots = [(x, y) for x in (80, 350, 590) for y in (390, 414)]
    for index, (name, (x, y)) in enumerate(zip(names, slots)):
        yield curve(index, name, [(x, y), (x + 24, y)]) + text(x + 32, y + 5, name, "start")

    x, y = slots[-1]
    yield f'<g style="color: var(--ink)">{marker(x + 12, y, True)}</g>' + text(x + 32, y + 5, "Saturated", "start")


def render(curves):
    """`curves` maps up to five names to their points, in order of rate."""
    panels = [*panel(80, "p50 latency", "p50_ms", curves), *panel(494, "p99 latency", "p99_ms", curves)]
    return document("Median and 99th percentile latency against offered load", 440, [*panels, *legend(curves)])
