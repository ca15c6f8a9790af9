"""Draws the results of `overload.py` as two SVGs, in the style of `latency_plot.py`."""

import itertools

from latency_plot import PANEL_WIDTH, document, marker, text
from overload_customers import PREPAID
from overload_load import goodput

PANEL_HEIGHT = 230
HEIGHT = 376
PANEL_LEFTS = [70, 480]
# Dashes tell the builds apart without color, and where their lines coincide.
STYLES = {"now": 'style="color: var(--c2)"', "before": 'style="color: var(--c4)" class="baseline"'}


def ticks(highest):
    """Up to six round values, from zero to at least `highest`."""
    steps = (digit * 10**power for power in itertools.count() for digit in (1, 2, 5))
    step = next(step for step in steps if 5 * step >= highest)
    return range(0, max(1, round(highest)) + step, step)


def line(build, positions, markers=""):
    points = " ".join(f"{x},{y}" for x, y in positions)
    return f'<g {STYLES[build]}><polyline points="{points}"/>{markers}</g>'


def panel(left, title, x_title, x_ticks, curves, unit="", flood_seconds=None):
    """`x_ticks` maps values to labels, and `curves` maps builds to points."""
    xs, ys = zip(*itertools.chain(*curves.values()))
    x_min = min(0, *xs, *x_ticks)
    x_max = max(*xs, *x_ticks)
    y_ticks = ticks(max(ys))

    def x(value):
        return round(PANEL_WIDTH * (value - x_min) / (x_max - x_min), 1)

    def y(value):
        return round(PANEL_HEIGHT * (1 - value / y_ticks[-1]), 1)

    yield f'<g transform="translate({left} 60)">'
    yield text(PANEL_WIDTH / 2, -32, title, weight="bold")
    yield text(PANEL_WIDTH / 2, PANEL_HEIGHT + 42, x_title)
    if flood_seconds:
        size = f'width="{x(flood_seconds) - x(0):.1f}" height="{PANEL_HEIGHT + 22}"'
        yield f'<rect x="{x(0)}" y="-22" {size} style="fill: var(--grid)" opacity="0.5"/>'
        yield text(x(flood_seconds / 2), -7, "flood")

    for value in y_ticks:
        yield f'<path d="M0 {y(value)}h{PANEL_WIDTH}"/>' + text(-6, y(value) + 5, f"{value:,}{unit}", "end")
    for value, label in x_ticks.items():
        yield f'<path d="M{x(value)} {PANEL_HEIGHT}v5"/>' + text(x(value), PANEL_HEIGHT + 20, label)

    for build in filter(curves.get, STYLES):
        positions = [(x(across), y(up)) for across, up in curves[build]]
        markers = "" if flood_seconds else "".join(marker(*position, False) for position in positions)
        yield line(build, positions, markers)
    yield "</g>"


def legend(builds, names):
    y = HEIGHT - 20
    for build, x in zip(builds, (290, 450)):
        yield line(build, [(x, y), (x + 24, y)]) + text(x + 32, y + 5, f"Tidegate {names[build]}".strip(), "start")


def goodput_panels(results):
    sweeps = [
        ("connections", "connections", "{:,}", "Checks per second that Redis decides", "Concurrent connections"),
        ("rate", "factor", "{}×", "The same, with a slowed Redis", "Offered load, relative to Redis's capacity"),
    ]
    for left, (part, field, label, title, x_title) in zip(PANEL_LEFTS, sweeps):
        curves = {build: [(step[field], goodput(step)) for step in steps] for build, steps in results[part].items()}
        yield from panel(left, title, x_title, {load: label.format(load) for load, _ in curves["now"]}, curves)


def flood_panels(results):
    served = {build: [] for build in results["flood"]}
    latency = {build: [] for build in results["flood"]}
    for build, flood in results["flood"].items():
        for at, second in enumerate(flood["before"] + flood["during"] + flood["after"], -len(flood["before"])):
            probe = second["customers"]["probes"][PREPAID]
            if probe["sent"]:
                served[build].append((at + 0.5, 100 * (1 - probe["wrong"] / probe["sent"])))
                latency[build].append((at + 0.5, probe["max_ms"]))

    flood = results["flood"]["now"]
    seconds = len(flood["during"])
    x_ticks = {at: at for at in range(0, seconds + len(flood["after"]) + 1, 10)}
    panels = [("Prepaid customers' requests served", served, "%"), ("Their slowest response in each second", latency, " ms")]
    for left, (title, curves, unit) in zip(PANEL_LEFTS, panels):
        yield from panel(left, title, "Seconds since the flood began", x_ticks, curves, unit, seconds)


def write(directory, results, names):
    plots = [
        ("overload-goodput.svg", "Goodput against offered load", ["connections", "rate"], goodput_panels),
        ("overload-flood.svg", "A flood of anonymous callers, as paying customers see it", ["flood"], flood_panels),
    ]
    for file, title, parts, panels in plots:
        if all(part in results for part in parts):
            svg = document(title, HEIGHT, [*panels(results), *legend(results[parts[0]], names)])
            (directory / file).write_text(svg, encoding="utf-8")
            print(f"Wrote {directory / file}")
        else:
            print(f"Skipping {file}, which needs {' and '.join(parts)}")
