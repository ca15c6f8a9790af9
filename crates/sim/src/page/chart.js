// Draws the charts of a figure as SVG, at the width there is, so that their text is never scaled.

const COLOURS = 6;

/** An element of SVG. Text is only ever set as text: names come from files and logs. */
function shape(name, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

const seriesClass = (figure, at) => `${figure.is_by_region ? "region" : "other"}-${at % COLOURS}`;
const short = (value) =>
  value.toLocaleString("en", { notation: value < 10_000 ? "standard" : "compact", maximumSignificantDigits: 3 });

/** About `count` round numbers from `from` to `to`. */
function ticks(from, to, count) {
  const rough = (to - from) / count;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough * 0.8);
  const first = Math.ceil(from / step - 1e-9);
  return Array.from({ length: Math.floor(to / step + 1e-9) - first + 1 }, (_, n) => (first + n) * step);
}

/** The upper edge of each series: its own values, or those of all up to it. */
function edges(figure, chart) {
  const sums = chart.values[0]?.map(() => 0);
  return chart.values.map((row) => (figure.is_stacked ? row.map((value, at) => (sums[at] += value)) : row));
}

/** The top of the scale that all charts of a figure share. It leaves room for the names of faults. */
function scaleTop(figure) {
  const values = figure.charts.flatMap((chart) => [chart.limit ?? 0, ...edges(figure, chart).flat()]);
  // A single refusal must not fill a chart of percentages.
  return 1.2 * Math.max(figure.unit === "%" ? 1 : 0, ...values) || 1;
}

function drawChart(figure, chart, width, height) {
  const [top, steps] = [scaleTop(figure), chart.values[0]?.length ?? 0];
  const [left, bottom] = [46, height - 20];
  const [start, end] = [chart.start_s, chart.start_s + Math.max(steps, 1) * chart.step_s];
  const x = (second) => left + ((width - left) * (Math.min(Math.max(second, start), end) - start)) / (end - start);
  const y = (value) => bottom - (bottom * Math.max(value, 0)) / top;
  const across = (kind, value) => shape("line", { class: kind, x1: left, x2: width, y1: y(value), y2: y(value) });
  const peak = Math.max(0, ...edges(figure, chart).flat());
  const limit = chart.limit === null ? "" : `, against a limit of ${short(chart.limit)}`;
  const label = `${figure.title}. ${chart.title} reaches ${short(peak)} ${figure.unit}${limit}`;
  const svg = shape("svg", { width, height, role: "img", "aria-label": label });

  for (const value of ticks(0, top / 1.1, height > 200 ? 4 : 3)) {
    const text = value ? `${short(value)} ${figure.unit}` : "0";
    svg.append(across("grid", value), shape("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, text));
  }
  const [unit, name] = end > 20_000 ? [3600, "h"] : end > 600 ? [60, "min"] : [1, "s"];
  for (const time of ticks(start / unit, end / unit, width / 110)) {
    const at = x(time * unit);
    const anchor = at > width - 20 ? "end" : "middle";
    svg.append(shape("text", { x: at, y: height - 3, "text-anchor": anchor }, `${short(time)} ${name}`));
  }

  // Each value holds for its whole step. The highest edge is filled first, and lower ones cover it.
  const secondOf = (step) => start + step * chart.step_s;
  for (const [at, row] of [...edges(figure, chart).entries()].reverse()) {
    const stairs = row.map((value, step) => `V${y(value).toFixed(1)}H${x(secondOf(step + 1)).toFixed(1)}`);
    const points = row.map((value, step) => `${x(secondOf(step + 0.5)).toFixed(1)} ${y(value).toFixed(1)}`);
    const d = figure.is_stacked ? `M${left} ${bottom}${stairs.join("")}V${bottom}z` : `M${points.join("L")}`;
    const kind = `${figure.is_stacked ? "area" : "curve"} ${seriesClass(figure, at)}`;
    svg.append(shape("path", { class: kind, d }, shape("title", {}, chart.names[at])));
  }

  let labelEnd = 0;
  for (const fault of chart.faults.filter((fault) => fault.end_s >= start && fault.start_s <= end)) {
    const [from, to] = [x(fault.start_s), x(fault.end_s)];
    svg.append(shape("rect", { class: "band", x: from, width: to - from, height: bottom }, shape("title", {}, fault.what)));
    for (const at of [from, to]) svg.append(shape("line", { class: "edge", x1: at, x2: at, y2: bottom }));
    const length = 7.5 * fault.what.length;
    const at = Math.min(from + 6, width - length);
    if (at < labelEnd) continue;
    svg.append(shape("text", { class: "label", x: at, y: 13 }, fault.what));
    labelEnd = at + length + 8;
  }
  if (chart.limit !== null) {
    svg.append(across("limit", chart.limit), shape("text", { class: "label", x: left + 6, y: y(chart.limit) - 6 }, "limit"));
  }
  return svg;
}
