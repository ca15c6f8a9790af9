// The interactive simulator. Every change sends the whole setup to the server, which replays it from the start.

// The duration, the regions and the number of faults match the server's. Positions are percentages of the map.
const DURATION = 60;
const MAX_FAULTS = 12;
const REGIONS = { "us-east": [19, 79], "eu-west": [50, 21], "ap-south": [81, 79] };
const LINKS = [["eu-west", "us-east"], ["eu-west", "ap-south"], ["us-east", "ap-south"]];
const PLAYBACK_SPEED = 6;
const FAULTS = {
  partition: { seconds: 30 },
  crash: { seconds: 15, verb: "Crash a node", state: "Node down" },
  stall: { seconds: 15, verb: "Stall Redis", state: "Redis stalled" },
  wipe: { seconds: 10, verb: "Lose Redis", state: "Lost Redis" },
  flood: { seconds: 4, verb: "Flood", state: "Flooded" },
};
// One node per region keeps the presets quick.
const DEFAULTS = { demand: 2, roams: true, failure_mode: "open", round_trip_ms: 100, nodes: 1, seed: 1 };
// A `contrast` is shown only for policies that can be both eventual and strict, and a `result` only if it was measured.
const PRESETS = {
  "Ordinary day": {
    lesson: "Nothing fails. A heavy caller spreads its requests over all regions. Each region also has an honest caller, who uses no other region.",
    actions: [],
  },
  "Callers stay home": {
    lesson: "No caller uses more than one region.",
    result: "A separate Redis in each region is then exact, and both simpler and faster than Tidegate.",
    roams: false,
    actions: [],
  },
  Partition: {
    lesson: "eu-west is cut off for 30 s.",
    contrast: "With eventual, each side spends the quota without seeing the other. With strict, eu-west can spend only its share: the part of the quota it holds.",
    actions: LINKS.slice(0, 2).map(([region, peer]) => ({ kind: "partition", region, peer, start: 10, end: 40 })),
  },
  "Lost Redis": {
    lesson: "eu-west loses its Redis, which comes back empty.",
    contrast: "By default, eventual keeps deciding from memory, strict denies everyone there, and the other regions refill it.",
    actions: [{ kind: "wipe", region: "eu-west", start: 20, end: 30 }],
  },
  "Burst everywhere": {
    lesson: "Nothing fails, but a burst hits all regions faster than they can tell each other. Change the round trip to see what latency costs.",
    demand: 0.5,
    round_trip_ms: 400,
    actions: Object.keys(REGIONS).map((region) => ({ kind: "flood", region, start: 15, end: 16 })),
  },
  Flood: {
    lesson: "The heavy caller floods eu-west.",
    result: "One region sees the whole flood, so it stops it at the quota and keeps serving the honest callers.",
    demand: 0.5,
    actions: [{ kind: "flood", region: "eu-west", start: 15, end: 19 }],
  },
};

const $ = (id) => document.getElementById(id);
const main = document.querySelector("main");
const setup = { policies: DATA.policies, policy: "" };
let preset = null;
let runs = [];
let usages = [];
let time = DURATION;
let animation = null;
let selectedRegion = null;
let isRunning = false;
let typingTimer;
let wasTyping = false;
let comparison = {};
const narrowScreen = matchMedia("(max-width: 760px)");

// Simulation

async function requestRuns(setup) {
  try {
    return await (await fetch("/run", { method: "POST", body: JSON.stringify(setup) })).json();
  } catch {
    return { error: "The simulator is not responding. Start tidegate-sim play again." };
  }
}

/** Replays the setup. Changes during a replay are combined into one more. */
async function simulate() {
  if (isRunning) return;
  isRunning = true;
  main.ariaBusy = "true";
  let body;
  let result;
  let healthy;
  while (body !== JSON.stringify(setup)) {
    body = JSON.stringify(setup);
    // Floods are traffic, so they remain in the run without faults.
    const actions = setup.actions.filter(({ kind }) => kind === "flood");
    const hasFaults = actions.length < setup.actions.length;
    [result, healthy] = await Promise.all([requestRuns(setup), hasFaults && requestRuns({ ...setup, actions })]);
  }
  isRunning = false;

  const error = result.error ?? healthy.error;
  showError(error ?? "");
  if (!error) {
    showResult(result);
    comparison = healthy ? { "Without faults": healthy, "With faults": result } : { "Without faults": result };
    drawComparison();
  }
  main.ariaBusy = "false";
}

function showError(message) {
  const atLine = /^policy:(\d+)/gm;
  const lines = [...message.matchAll(atLine)].map((match) => Number(match[1]));
  const target = message.startsWith("policy:") ? "policy-error" : "error";
  $("error").hidden = !message;
  $("error").textContent = `Fix the error in the policy file below.${runs.length ? " These results are stale." : ""}`;
  $("policy-error").hidden = target !== "policy-error";
  $(target).textContent = message.replace(atLine, "Line $1");
  $("policies").ariaInvalid = String(target === "policy-error");
  if (message && runs.length === 0) $("headline").textContent = "Nothing was simulated";
  main.classList.toggle("stale", message !== "");
  drawGutter(lines);
}

function showResult(result) {
  const faults = setup.actions.map(({ start, end }) => ({ start_s: start, end_s: end }));
  runs = result.runs.map((run) => ({ ...run, faults, caller: "Heavy caller", others: "Honest callers" }));
  for (const [index, run] of runs.entries()) run.limit = result.outcomes[index].over_admission.limit;
  usages = tightestUsage(runs);
  describe(result);
  drawRuns($("runs"), runs);

  runs.forEach((run, index) => {
    const card = $("runs").children[index];
    const href = `data:application/toml,${encodeURIComponent(run.scenario)}`;
    card.prepend(el("a", { href, download: `${run.name}.toml` }, "Download scenario"));
    const { limit, is_measured } = result.outcomes[index].wrongful_denials;
    const { wrongful_denials, honest_requests } = run.report.limits.find(({ name }) => name === limit);
    const text = `In the whole run, ${limit} wrongly denied ${wrongful_denials} of the honest callers’ ${honest_requests} requests. Chart totals count only up to the playhead or pointer.`;
    if (is_measured) card.querySelector("h3").before(el("p", { className: "muted" }, text));
    for (const text of warningsOf(run)) card.append(el("p", { className: "warning muted" }, text));
  });

  $("policy").replaceChildren(...result.policies.map((name) => new Option(name, name, false, name === result.policy)));
  $("policy").parentElement.hidden = result.policies.length < 2;
  seek(time);
}

/** Says what was simulated, and which limits that leaves untested. */
function describe({ policy, scale, runs, outcomes }) {
  const number = (value) => value.toLocaleString("en", { maximumSignificantDigits: 3 });
  const warnings = [];
  if (scale.demand < setup.demand) {
    warnings.push(`Reduced: the heavy caller sends ${number(scale.demand)}× its quota, not ${setup.demand}×, which would take too many requests.`);
  }
  if (scale.span_s) warnings.push(compressionWarning(scale));
  const title = el("b", {}, `${preset ?? "Your own scenario"}, under the policy “${policy}”`);
  $("headline").replaceChildren(title, ...warnings.map((text) => el("span", { className: "warning" }, text)));

  const hasChoice = runs.length > 1;
  const { lesson = "The figures cover the whole run; press Play to watch it unfold.", contrast, result } = PRESETS[preset] ?? {};
  const isMeasured = outcomes[0].over_admission.is_measured;
  $("lesson").textContent = [lesson, isMeasured && result, isMeasured && hasChoice && contrast].filter(Boolean).join(" ");
  $("choice").hidden = !hasChoice;

  const where = scale.is_regional && setup.roams ? " in each region" : "";
  const floods = setup.actions.some(({ kind }) => kind === "flood") ? ", plus the floods" : "";
  const costs = Object.entries(scale.costs).map(([unit, cost]) => `${cost.toLocaleString("en")} ${unit}`.trim());
  const each = Object.values(scale.costs).some((cost) => cost > 1) ? ` Each request costs ${costs.join(" and ")}.` : "";
  $("traffic").textContent =
    `The heavy caller sends ${number(scale.demand)}× ${scale.is_bucket ? "the burst and refills" : "the quota"} of ${scale.limit}${where}: ` +
    `about ${number(Math.max(1, Math.round(scale.heavy_requests)))} requests at random times${floods}.${each}`;

  const { limits, groups } = runs[0].report;
  const names = (isGap) => limits.filter((limit) => limit.name.startsWith(`${policy}/`) && isGap(limit)).map(({ name }) => name).join(", ");
  const late = names(({ misses_partitions }) => misses_partitions);
  const hidden = names(({ hidden }) => hidden);
  const unreached = names(({ reached_quota, hidden }) => !reached_quota && !hidden);
  const leftOut = groups.filter(({ load, honest }) => load.startsWith("honest") && !honest).map(({ load }) => load);
  const gaps = [
    late && `Not tested: the partition, because ${late} ran out before or after it. Change the heavy caller’s traffic, or move the partition.`,
    hidden && `Not tested, because another limit denied the heavy caller first: ${hidden}. To test every limit, use tidegate-sim chaos.`,
    unreached && `Not tested, because no caller reached the quota: ${unreached}. To test every limit, use tidegate-sim chaos.`,
    leftOut.length && `Left out of the wrongful denials, because an exact limiter denies them too: ${leftOut.join(", ")}.`,
  ];
  $("untested").textContent = gaps.filter(Boolean).join("\n");
  $("untested").hidden = !gaps.some(Boolean);

  $("costs").textContent =
    `Each honest caller needs up to 70% of its quota, all in its own region. ` +
    `A request holds any concurrency slot for a whole window. Nodes per region: ${setup.nodes}. ` +
    `To run a downloaded scenario: tidegate-sim run ${runs[0].name}.toml`;
}

/** Says how far a long window was sped up, and what the longest fault would be in real time. */
function compressionWarning({ limit, span_s }) {
  const inRealTime = (seconds) => {
    const real = (seconds * span_s) / DURATION;
    const units = Object.entries({ day: 86400, hour: 3600, minute: 60, second: 1 });
    const [unit, length] = units.find(([, length]) => real >= length) ?? units.at(-1);
    return (real / length).toLocaleString("en", { style: "unit", unit, unitDisplay: "long", maximumSignificantDigits: 2 });
  };
  const longest = Math.max(0, ...setup.actions.map(({ start, end }) => end - start));
  const fault = longest ? `, and a fault of ${longest} s for ${inRealTime(longest)}` : "";
  return (
    `Compressed: the quota of ${limit} for ${inRealTime(DURATION)} is spent within ${DURATION} s. ` +
    `A second stands for ${inRealTime(1)}${fault}, so delays and faults cost far more than they would at a steady pace.`
  );
}

/** Draws the results side by side. A narrow screen has room for one at a time, and gets the one with faults first. */
function drawComparison() {
  const results = Object.entries(comparison);
  const bands = narrowScreen.matches ? results.toReversed().map((result) => [result]) : [results];
  $("comparison").replaceChildren(...(results.length ? bands.flatMap(comparisonRows) : []));
}

/** Returns a row for each limiter, with a group of columns for each titled result. */
function comparisonRows(results) {
  const titles = results.map(([title]) => el("th", { colSpan: 3, scope: "colgroup" }, title));
  const columns = results.flatMap(() => ["Over-admission", "Wrongful denials", "Added latency, p50 / p99"]);
  const ms = (value) => value.toLocaleString("en", { maximumSignificantDigits: 2 });
  const { policy, runs } = results[0][1];
  const hasSeveral = runs[0].report.limits.filter(({ name }) => name.startsWith(`${policy}/`)).length > 1;
  const share = ({ text, limit }) =>
    el("td", { className: text === "0%" ? "good" : "warning" }, text, hasSeveral ? el("small", {}, limit.slice(policy.length + 1)) : "");
  const cells = ({ over_admission, wrongful_denials, p50_ms, p99_ms }) => [
    share(over_admission),
    share(wrongful_denials),
    el("td", { className: p99_ms < 10 ? "good" : "warning" }, `${ms(p50_ms)} / ${ms(p99_ms)} ms`),
  ];
  const row = ({ name }, index) =>
    el("tr", {}, el("th", { scope: "row" }, name), ...results.flatMap(([, { outcomes }]) => cells(outcomes[index])));
  return [
    el("tr", {}, el("td", {}), ...titles),
    el("tr", {}, el("td", {}), ...columns.map((column) => el("th", { scope: "col" }, column))),
    ...results[0][1].outcomes.map(row),
  ];
}

function* warningsOf({ report }) {
  // A comparison overrides the consistency, so following this advice would not clear it.
  yield* report.warnings.filter((text) => runs.length === 1 || !text.includes('write consistency = "strict"'));
  if (runs.length === 1) yield "Only global fixed windows can be strict, so there is nothing to compare.";
  if (report.wrongful_denials_pct === null) yield "No caller stayed within its limits. If callers have separate keys, try another seed.";
  for (const { name, violations } of report.checkers) {
    if (violations) yield `The ${name} check failed. A fault near the end can leave too little time to recover.`;
  }
}

// Faults

/** At the end of the run, a new fault would have no effect, so it starts early instead. */
const faultStart = () => (time < DURATION - 1 ? Math.floor(time) : 10);
const activeAt = (at) => setup.actions.filter(({ start, end }) => start <= at && at < end);
const isSameFault = (a, b) => a.kind === b.kind && a.region === b.region && a.peer === b.peer;
const touches = (a, b) => isSameFault(a, b) && a.start <= b.end && b.start <= a.end;

/** Says why a fault cannot be simulated beside the `others`, if it cannot. */
function faultProblem(fault, others) {
  const isInRun = (second) => Number.isInteger(second) && second >= 0 && second < DURATION;
  if (!isInRun(fault.start) || !isInRun(fault.end)) return `Use whole seconds from 0 to ${DURATION - 1}.`;
  if (fault.start >= fault.end) return "The start must be before the end.";
  const crash = others.find((other) => other.kind === "crash" && touches(other, fault));
  return crash && `This node is already down from ${crash.start} to ${crash.end} s. Leave a second in between.`;
}

/** Starts a fault at the playhead, or ends it there if it is active. */
function toggleFault(kind, region, peer) {
  const start = faultStart();
  const fault = { kind, region, peer, start, end: Math.min(start + FAULTS[kind].seconds, DURATION - 1) };
  const active = activeAt(start).find((action) => isSameFault(action, fault));
  if (active) {
    // From the end of the run the fault looked inactive, so only rewind to it.
    if (start === Math.floor(time)) active.end = start;
  } else {
    // A fault that runs into others of its kind joins them.
    const joined = [fault, ...setup.actions.filter((action) => touches(action, fault))];
    const others = setup.actions.filter((action) => !joined.includes(action));
    if (others.length >= MAX_FAULTS) {
      $("fault-limit").hidden = false;
      $("fault-limit").scrollIntoView({ block: "nearest" });
      return;
    }
    const times = joined.flatMap((action) => [action.start, action.end]);
    setup.actions = [...others, { ...fault, start: Math.min(...times), end: Math.max(...times) }];
    // Otherwise the crash would take the whole region down.
    if (kind === "crash") setControl("nodes", Math.max(setup.nodes, 2));
  }
  setup.actions = setup.actions.filter((action) => action.start < action.end);
  time = start;
  drawFaults();
  scenarioChanged();
}

function drawFaults() {
  const rows = setup.actions.map((action) => {
    const name = action.peer ? `Partition: ${action.region}, ${action.peer}` : `${FAULTS[action.kind].state}: ${action.region}`;
    const problem = el("small", { role: "alert", hidden: true });
    const [start, end] = ["start", "end"].map((key) =>
      el("input", { type: "number", min: 0, max: DURATION - 1, value: action[key], ariaLabel: `${name}: ${key} in seconds` }),
    );
    start.onchange = end.onchange = () => {
      const edited = { ...action, start: start.valueAsNumber, end: end.valueAsNumber };
      const text = faultProblem(edited, setup.actions.filter((other) => other !== action));
      problem.hidden = !text;
      problem.textContent = text ? `${text} The results are for ${action.start} to ${action.end} s.` : "";
      start.ariaInvalid = end.ariaInvalid = String(Boolean(text));
      if (text) return;
      Object.assign(action, edited);
      scenarioChanged();
    };
    const remove = el("button", { ariaLabel: `Remove ${name}` }, "×");
    remove.onclick = () => {
      setup.actions = setup.actions.filter((other) => other !== action);
      drawFaults();
      scenarioChanged();
      ($("faults").querySelector("button") ?? $("play")).focus();
    };
    return el("li", {}, el("span", {}, name), start, "–", end, "s", remove, problem);
  });
  $("faults").replaceChildren(...rows);
  $("fault-limit").hidden = true;
}

// The map

const links = LINKS.map(([region, peer]) => {
  const [x1, y1] = REGIONS[region];
  const [x2, y2] = REGIONS[peer];
  const run = x2 - x1;
  const rise = ((y2 - y1) * 3) / 4; // The map's aspect ratio.
  const style = `left: ${(x1 + x2) / 2}%; top: ${(y1 + y2) / 2}%;`;
  const shape = `width: ${Math.hypot(run, rise)}%; rotate: ${Math.atan2(rise, run)}rad`;
  const onclick = () => toggleFault("partition", region, peer);
  const wire = el("div", { className: "wire", style: style + shape, onclick });
  const button = el("button", { className: "link", style, onclick, ariaLabel: `Partition ${region} from ${peer}` });
  $("map").append(wire, button);
  return { region, peer, wire, button };
});

const regions = Object.entries(REGIONS).map(([name, [x, y]], index) => {
  const style = `left: ${x}%; top: ${y}%; --region: var(${regionColor(index)})`;
  const button = el("button", { className: "region", style, ariaExpanded: "false" });
  button.onclick = () => selectRegion(selectedRegion === name ? null : name);
  $("map").append(button);
  return { name, button };
});

function selectRegion(region, movesFocus = true) {
  const previous = regions.find(({ name }) => name === selectedRegion);
  selectedRegion = region;
  for (const { name, button } of regions) button.ariaExpanded = String(name === region);
  $("menu").hidden = !region;
  $("menu").ariaLabel = `Faults in ${region}`;
  if (movesFocus) (region ? $("menu").firstChild : previous?.button)?.focus();
}

function drawMap() {
  const active = activeAt(time);
  for (const { region, peer, wire, button } of links) {
    const isBroken = active.some((action) => action.region === region && action.peer === peer);
    wire.classList.toggle("broken", isBroken);
    button.ariaPressed = String(isBroken);
    button.textContent = isBroken ? "partitioned" : `${setup.round_trip_ms} ms`;
  }

  regions.forEach(({ name, button }, index) => {
    const views = usages.map((usage, run) => {
      const { known, quota } = runs[run].timeline.usage.find((it) => it.limit === usage.limit && it.region === name) ?? usage;
      const used = known[Math.round((time / DURATION) * (known.length - 1))][index] ?? 0;
      return el("small", { style: `--used: ${(100 * used) / quota}%` }, runs[run].name, el("b", {}, compact(used)));
    });
    const states = active.filter(({ region, peer }) => region === name && !peer).map(({ kind }) => FAULTS[kind].state);
    button.replaceChildren(el("b", {}, name), ...views, el("em", {}, states.length > 1 ? `${states.length} faults` : states.join()));
  });
  $("hint").textContent = `Each region shows the usage it knows of. Click a link or a region to start or end a fault at ${faultStart()} s.`;
}

// Playback

function seek(to) {
  time = to;
  $("time").value = time;
  $("clock").textContent = `${time.toFixed(1)} s`;
  for (const chart of charts) chart.seek(time);
  drawMap();
}

function pause() {
  cancelAnimationFrame(animation);
  animation = null;
  $("play").textContent = "Play";
}

function play() {
  pause();
  if (time >= DURATION) seek(0);
  let previous;
  const advance = (now) => {
    const elapsed = isRunning ? 0 : (now - (previous ?? now)) / 1000;
    previous = now;
    if (elapsed) seek(Math.min(time + elapsed * PLAYBACK_SPEED, DURATION));
    if (time < DURATION) animation = requestAnimationFrame(advance);
    else pause();
  };
  animation = requestAnimationFrame(advance);
  $("play").textContent = "Pause";
}

// Controls

function drawGutter(errorLines = []) {
  const numbers = $("policies").value.split("\n").map((_, index) => index + 1);
  $("gutter").replaceChildren(...numbers.map((line) => el("div", { className: errorLines.includes(line) ? "bad" : "" }, line)));
  $("gutter").scrollTop = $("policies").scrollTop;
}

function labelSlider(control) {
  if (control.type === "range") control.previousElementSibling.textContent = control.value + control.dataset.unit;
}

function setControl(key, value) {
  setup[key] = value;
  $(key).value = value;
  labelSlider($(key));
}

function setPolicies(text) {
  setup.policies = text;
  if ($("policies").value !== text) $("policies").value = text;
  $("restore").hidden = text === DATA.policies;
  drawGutter();
}

/** Records a change in the address, and simulates it. Without a preset's name, it is the user's own scenario. */
function scenarioChanged(name = null, isTyping = false) {
  preset = name;
  // A spell of typing is one step back.
  writeAddress({ preset, setup }, isTyping && wasTyping);
  wasTyping = isTyping;
  $("damaged").hidden = true;
  refresh();
}

function refresh() {
  for (const button of $("presets").children) button.ariaPressed = String(button.textContent === preset);
  seek(time);
  simulate();
}

function setScenario(settings) {
  setup.actions = structuredClone(settings.actions);
  for (const [key, value] of Object.entries(DEFAULTS)) setControl(key, settings[key] ?? value);
  time = DURATION;
  drawFaults();
}

function autoplay() {
  if (!matchMedia("(prefers-reduced-motion: reduce)").matches) play();
}

function loadPreset(name) {
  setScenario(PRESETS[name]);
  scenarioChanged(name);
  autoplay();
}

/** Whether the controls can show a state, which may come from anyone's link. */
function isValidState({ preset, setup }) {
  const fitsControl = (key) => {
    const control = $(key).cloneNode(true);
    control.value = setup[key];
    return typeof setup[key] === typeof DEFAULTS[key] && control.value === String(setup[key]);
  };
  const isPlaced = ({ kind, region, peer }) =>
    kind === "partition" ? LINKS.some(([from, to]) => from === region && to === peer) : Object.hasOwn(REGIONS, region) && !peer;
  const isFault = (fault, index, all) => Object.hasOwn(FAULTS, fault.kind) && isPlaced(fault) && !faultProblem(fault, all.slice(0, index));
  return (
    (preset === null || Object.hasOwn(PRESETS, preset)) &&
    [setup.policies, setup.policy].every((text) => typeof text === "string") &&
    Object.keys(DEFAULTS).every(fitsControl) &&
    setup.actions.length <= MAX_FAULTS &&
    setup.actions.every(isFault)
  );
}

/** Shows the state in the address. Without one, that is an ordinary day under the server's policy file. */
function loadAddress() {
  const state = readAddress(isValidState);
  $("damaged").hidden = state !== null || location.hash === "";
  clearTimeout(typingTimer);
  wasTyping = false;
  preset = state ? state.preset : "Ordinary day";
  setup.policy = state?.setup.policy ?? "";
  setPolicies(state?.setup.policies ?? DATA.policies);
  setScenario(state?.setup ?? PRESETS[preset]);
  refresh();
}

for (const name of Object.keys(PRESETS)) {
  $("presets").append(el("button", { onclick: () => loadPreset(name) }, name));
}
for (const [kind, { verb }] of Object.entries(FAULTS)) {
  const onclick = () => {
    toggleFault(kind, selectedRegion);
    selectRegion(null);
  };
  if (verb) $("menu").append(el("button", { onclick }, verb));
}
for (const key of Object.keys(DEFAULTS)) {
  $(key).oninput = () => labelSlider($(key));
  $(key).onchange = () => {
    setup[key] = key === "failure_mode" ? $(key).value : JSON.parse($(key).value);
    scenarioChanged();
  };
}
$("menu").onkeydown = (event) => {
  if (event.key === "Escape") selectRegion(null);
};
document.addEventListener("click", (event) => {
  const isInside = event.composedPath().some((node) => node.matches?.("#menu, .region"));
  if (selectedRegion && !isInside) selectRegion(null, false);
});
$("play").onclick = () => (animation === null ? play() : pause());
$("time").oninput = () => {
  pause();
  seek($("time").valueAsNumber);
};
$("policy").onchange = () => {
  setup.policy = $("policy").value;
  scenarioChanged(preset);
};
$("restore").onclick = () => {
  setPolicies(DATA.policies);
  // The button has just been hidden.
  $("policies").focus();
  scenarioChanged(preset);
};
$("policies").onscroll = () => ($("gutter").scrollTop = $("policies").scrollTop);
$("policies").oninput = () => {
  setPolicies($("policies").value);
  main.ariaBusy = "true";
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => scenarioChanged(preset, true), 400);
};
$("fault-limit").textContent = `A run has up to ${MAX_FAULTS} faults. Remove one first.`;
narrowScreen.addEventListener("change", drawComparison);
addEventListener("popstate", loadAddress);

loadAddress();
autoplay();
