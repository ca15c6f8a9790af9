// DOM and formatting helpers. Data is always inserted as text, never as markup.

export const byId = (id) => document.getElementById(id);

const present = (children) => children.flat(Infinity).filter((child) => child != null && child !== false);

/** Spells out the characters that would reverse the text around a name. */
const withoutBidiControls = (text) =>
  text.replace(/[\u202a-\u202e\u2066-\u2069]/g, (control) => `<U+${control.charCodeAt(0).toString(16).toUpperCase()}>`);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...present(children).map((child) => (typeof child === "string" ? withoutBidiControls(child) : child)));
  return element;
}

/** An HTML element. `tag` may have classes: "p.small.note". */
export function html(tag, ...children) {
  const [name, ...classes] = tag.split(".");
  return fill(document.createElement(name), classes.length ? { class: classes.join(" ") } : {}, children);
}

/** A link to a view of the console. */
export const link = (href, ...children) => fill(html("a"), { href }, children);

/** An SVG element. */
export const svg = (name, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);

/** Gives `parent` these children. Unchanged nodes stay, so that selected text and the focus survive a refresh. */
export function show(parent, ...children) {
  const focused = document.activeElement;
  patch(parent, [...html("div", children).childNodes]);
  if (focused.isConnected) return;

  // Its row has moved.
  const moved = [...parent.querySelectorAll(focused.localName)].find((element) => isSameTag(element, focused));
  moved?.focus({ preventScroll: true });
}

const isSameTag = (a, b) => a.cloneNode().isEqualNode(b.cloneNode());

function patch(parent, next) {
  next.forEach((node, place) => {
    const old = parent.childNodes[place];
    if (!old) parent.append(node);
    else if (isSameTag(old, node)) patch(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
  while (parent.childNodes.length > next.length) parent.lastChild.remove();
}

const STATES = { ok: "Good", warn: "Warning", bad: "Bad", wait: "Waiting" };

/** The icon for a state: ok, warn, bad or wait. */
export const sign = (state, size = 16, place = {}) =>
  svg(
    "svg",
    { class: state, width: size, height: size, role: "img", "aria-label": STATES[state], ...place },
    svg("use", { href: `#sign-${state}` }),
  );

/** Shows a view's summary: an icon, a heading and a description. A screen reader reads it when `state` changes. */
export function showLead(parent, { state, title, text }) {
  if (parent.dataset.state !== state) byId("announcement").textContent = title;
  parent.dataset.state = state;
  show(parent, state && sign(state, 28), html("div", html("h1", title), html("p", text)));
}

/** A small square that explains a colour. */
export const key = (colour, isStale) =>
  svg(
    "svg",
    { class: "key", width: 10, height: 10, "aria-hidden": true },
    [colour, isStale && "stale"].map((name) => name && svg("rect", { class: name, width: 10, height: 10, rx: 2 })),
  );

/** A bar of parts `{ colour, amount, isStale }`. Its full width is `whole`. */
export function bar(parts, whole, height) {
  const percent = (amount) => `${((100 * amount) / whole).toFixed(2)}%`;
  let sum = 0;
  const pieces = parts
    .filter((part) => part.amount > 0)
    .map(({ colour, amount, isStale }) => {
      // A gap would hide a thin part.
      const [hasGap, x] = [Math.min(sum, amount) > whole / 100, percent(sum)];
      sum += amount;
      const piece = (name) => svg("rect", { class: name, x, width: percent(amount), height });
      return [
        piece(colour),
        isStale && piece("stale"),
        hasGap && svg("line", { class: "gap", x1: x, x2: x, y2: height }),
      ];
    });
  const track = svg("rect", { class: "track", width: "100%", height });
  return svg("svg", { width: "100%", height, "aria-hidden": true }, track, pieces);
}

const REGION_COLOURS = 6;

/** The colour of a region. It is the same in the console of every node. */
export function regionColour(cluster, region) {
  const names = [cluster.region, ...cluster.regions.map((other) => other.region)].sort();
  return `region-${(Math.max(0, names.indexOf(region)) % REGION_COLOURS) + 1}`;
}

/** Formats a node's message as a sentence, rendering backticks as code. */
export function sentence(message) {
  // Names of nodes and settings keep their case.
  const text = message.replace(/^[a-z]+[ :,]/, (word) => word[0].toUpperCase() + word.slice(1));
  return (/[.?]$/.test(text) ? text : `${text}.`)
    .split("`")
    .map((part, place) => (place % 2 ? html("code", part) : part));
}

export const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
export const percent = (part, whole) => `${number(whole ? (100 * part) / whole : 0)}\u00a0%`;
export const count = (amount, noun) => `${number(amount)} ${noun}${amount === 1 ? "" : "s"}`;
/** A name that fits a heading. */
export const shorten = (name) => ([...name].length > 48 ? `${[...name].slice(0, 47).join("")}…` : name);
export const list = (names) => new Intl.ListFormat("en-GB").format(names);

const UNITS = [
  ["d", 86_400],
  ["h", 3_600],
  ["min", 60],
  ["s", 1],
];

const PERIODS = { 1000: "per second", 60000: "per minute", 3600000: "per hour", 86400000: "per day" };

/** A window after a quota: "per minute", "per 15 min". */
export const period = (millis) => PERIODS[millis] ?? `per ${duration(millis)}`;

/** A time in its two largest units: "2 h 5 min", "12 s", "0.3 s". */
export function duration(millis) {
  if (millis < 950) return `${Math.max(0.1, millis / 1000).toFixed(1)}\u00a0s`;
  const seconds = Math.round(millis / 1000);
  const place = UNITS.findIndex(([, length]) => seconds >= length);
  const [[unit, length], smaller] = UNITS.slice(place);
  const rest = smaller ? Math.floor((seconds % length) / smaller[1]) : 0;
  return `${Math.floor(seconds / length)}\u00a0${unit}${rest ? ` ${rest}\u00a0${smaller[0]}` : ""}`;
}
