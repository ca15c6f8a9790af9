// The charts that the chaos report and the interactive simulator share.

const BARS = 20;
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
const regionColor = (index) => `--r${(index % 6) + 1}`;
let charts = [];

/** Creates an element. Strings become text, never markup. */
function el(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

/** Resolves a CSS color variable for a canvas, which does not understand light-dark(). */
function resolveColor(name) {
  const probe = document.body.appendChild(el("i", { style: `color: var(${name})` }));
  const { color } = getComputedStyle(probe);
  probe.remove();
  return color;
}

/** Shades the periods in which any fault is active. */
function shadeFaults(plot, faults) {
  const { ctx, bbox } = plot;
  const area = new Path2D();
  for (const fault of faults) {
    const [left, right] = [fault.start_s, fault.end_s].map((time) => plot.valToPos(time, "x", true));
    area.rect(left, bbox.top, Math.max(right - left, 2), bbox.height);
  }
  ctx.save();
  ctx.fillStyle = resolveColor("--fault-area");
  ctx.fill(area);
  ctx.restore();
}

/** Adds a chart to `parent`. A series has evenly spaced `values`, and may override its legend with `readout`. */
function addChart(parent, run, { title, height, max, series, caption = "" }) {
  const duration = run.timeline.duration_s;
  const steps = series[0].values.length - 1;
  const box = el("div", { className: "plot", role: "img", ariaLabel: title });
  const legend = el("div", { className: "legend" });
  parent.append(el("h3", {}, title), box, legend);

  let playhead = duration;
  const showValues = (time) => {
    const entries = series.filter(({ label }) => label).map(({ label, color, dash, values, readout }) => {
      const value = readout ? readout(time) : values[Math.round((time / duration) * steps)];
      const swatch = el("i", { style: `color: var(${color}); border-top-style: ${dash ? "dotted" : "solid"}` });
      return el("span", {}, swatch, `${label} `, el("b", {}, value == null ? "–" : compact(value)));
    });
    legend.replaceChildren(caption, ...entries);
  };

  const axis = { stroke: () => resolveColor("--muted"), font: "11px system-ui", ticks: { show: false }, gap: 4 };
  const grid = { stroke: () => resolveColor("--line"), width: 1 };
  const styles = series.map(({ color, width, dash, paths, isFilled }) => ({
    [isFilled ? "fill" : "stroke"]: () => resolveColor(color),
    width: isFilled ? 0 : (width ?? 1.5),
    dash,
    paths,
    points: { show: false },
  }));
  const options = {
    width: box.clientWidth,
    height,
    padding: [8, 14, 0, 0],
    legend: { show: false },
    cursor: { y: false, points: { show: false }, drag: { x: false } },
    scales: { x: { time: false }, y: { range: [0, Math.max(max, 1) * 1.05] } },
    axes: [
      { ...axis, size: 22, grid: { show: false }, values: (_, ticks) => ticks.map((time) => `${time} s`) },
      { ...axis, size: 36, space: 22, grid, values: (_, ticks) => ticks.map(compact) },
    ],
    series: [{}, ...styles],
    hooks: {
      drawClear: [(plot) => shadeFaults(plot, run.faults)],
      setCursor: [(plot) => showValues(plot.cursor.left >= 0 ? plot.posToVal(plot.cursor.left, "x") : playhead)],
    },
  };
  const times = series[0].values.map((_, index) => (index * duration) / steps);
  const plot = new uPlot(options, [times, ...series.map(({ values }) => values)], box);
  const future = plot.over.appendChild(el("div", { className: "future", hidden: true }));
  showValues(playhead);

  const seek = (time) => {
    playhead = time;
    future.hidden = time >= duration;
    future.style.left = `${(100 * time) / duration}%`;
    showValues(time);
  };
  charts.push({ plot, box, seek });
}

function usageChart({ timeline, caller }, usage, max) {
  const views = timeline.regions.map((label, region) => ({
    label,
    color: regionColor(region),
    // Regions that agree would otherwise hide each other.
    dash: region > 0 && region === timeline.regions.length - 1 ? [4, 4] : undefined,
    width: 2,
    values: usage.known.map((sample) => sample[region]),
  }));
  const series = [
    { color: "--muted", dash: [4, 4], width: 1, values: usage.total.map(() => usage.quota) },
    { label: "true total", color: "--ink", width: 3, values: usage.total },
    ...views.filter(({ label }) => !usage.region || usage.region === label),
  ];
  return { title: `${caller}: usage as each region sees it`, height: 170, max, series };
}

function requestChart(who, counts, duration) {
  const sum = (field, from, to) => counts.slice(from, to).reduce((total, step) => total + step[field], 0);
  const until = (field, time) => sum(field, 0, Math.round((time / duration) * counts.length));
  const size = counts.length / BARS;
  const rates = (field) =>
    Array.from({ length: BARS }, (_, bar) => (sum(field, bar * size, (bar + 1) * size) * BARS) / duration);

  const bars = { isFilled: true, paths: uPlot.paths.bars({ align: 1, size: [0.88] }) };
  const central = rates("central");
  const series = [
    // Admissions are drawn over all requests, which leaves the denials visible.
    {
      ...bars,
      label: "denied",
      color: "--denied",
      values: [...rates("offered"), null],
      readout: (time) => until("offered", time) - until("admitted", time),
    },
    {
      ...bars,
      label: "admitted",
      color: "--accent",
      values: [...rates("admitted"), null],
      readout: (time) => until("admitted", time),
    },
    {
      label: "central limiter",
      color: "--ink",
      paths: uPlot.paths.stepped({ align: 1 }),
      values: [...central, central.at(-1)],
      readout: (time) => until("central", time),
    },
  ];
  const max = Math.max(...rates("offered"));
  return { title: `${who}: requests per second`, caption: "Total:", height: 96, max, series };
}

/** Returns each run's series for the first run's `limit`, or else for the one that came closest to its quota. */
function tightestUsage(runs) {
  const fullness = ({ total, quota }) => Math.max(...total) / Math.max(quota, 1);
  const ranked = (usage) => usage.toSorted((a, b) => fullness(b) - fullness(a));
  const all = ranked(runs.flatMap((run) => run.timeline.usage));
  const tightest = all.find(({ limit }) => limit === runs[0].limit) ?? all[0];
  return runs.map((run) => ranked(run.timeline.usage).find(({ limit }) => limit === tightest.limit));
}

function figure(value, label) {
  const className = value === "0%" ? "good" : "warning";
  return el("div", {}, el("b", { className }, value ?? "–"), value ? label : `${label}: not measured`);
}

/** Draws runs side by side on the same scales, replacing any earlier ones. */
function drawRuns(container, runs) {
  for (const { plot } of charts) plot.destroy();
  charts = [];
  const cards = runs.map((run) => el("section", { className: "run" }, el("h2", {}, run.name)));
  container.replaceChildren(...cards);

  const usages = tightestUsage(runs);
  const max = Math.max(...usages.flatMap((usage) => (usage ? [usage.quota, ...usage.total] : [])));
  runs.forEach((run, index) => {
    const card = cards[index];
    const usage = usages[index];
    const { requests, honest_requests, duration_s } = run.timeline;
    const figures = [figure(run.over_admission, "over-admission"), figure(run.wrongful_denials, "wrongful denials")];
    card.append(el("div", { className: "figures" }, ...figures));

    if (usage) {
      addChart(card, run, usageChart(run, usage, max));
      const shading = run.faults.length ? " Shaded: faults." : "";
      card.append(el("p", { className: "legend" }, `Gray line: the ${usage.limit} quota of ${compact(usage.quota)}.${shading}`));
    }
    addChart(card, run, requestChart(run.caller, requests, duration_s));
    addChart(card, run, requestChart(run.others ?? "Other callers within their limits", honest_requests, duration_s));
  });
}

new ResizeObserver(() => {
  for (const { plot, box } of charts) plot.setSize({ width: box.clientWidth, height: plot.height });
}).observe(document.body);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
  for (const { plot } of charts) plot.redraw();
});
