// The region map: the local region and its links to the others.
// It is drawn at the available width, so that text is never scaled.

import { count, duration, html, regionColour, sign, svg } from "./dom.js";

const MAX_REGIONS = 16;
const BOX_HEIGHT = 60;

export const isPartitioned = (region) => region.state !== "connected";
/** Whether a node's counts arrive: from itself, or through another node of its region. */
export const isReached = (node) => node.state === "connected" || node.state === "indirect";

/** Draws `cluster`. With too many regions, partitioned ones come first. */
export function regionMap(cluster, width) {
  const all = cluster.regions;
  const regions = all.length > MAX_REGIONS ? all.toSorted((a, b) => isPartitioned(b) - isPartitioned(a)).slice(0, MAX_REGIONS) : all;
  const layout = (width < 520 ? tree : fan)(regions.length, width);
  const own = { region: cluster.region, nodes: [{ state: "connected" }, ...cluster.nodes] };
  const description = regions.map((region) => `${region.region}: ${linkText(region).join(", ")}.`).join(" ");
  const picture = svg(
    "svg",
    { width, height: layout.height, role: "img", "aria-label": `Links of region ${own.region}. ${description}` },
    // Where links overlap, a working one is on top.
    [true, false].map((cut) =>
      regions.map(
        (region, place) =>
          isPartitioned(region) === cut && svg("path", { class: cut ? "link cut" : "link", d: layout.other(place).path }),
      ),
    ),
    regions.map((region, place) => [
      linkLabel(region, layout.other(place)),
      box(cluster, region, layout.other(place), layout.boxWidth),
    ]),
    box(cluster, own, layout.own, layout.boxWidth),
  );
  return [
    picture,
    all.length > MAX_REGIONS && html("p.small.note", `And ${count(all.length - MAX_REGIONS, "more region")}.`),
  ];
}

/** The local region on the left, and the others on the right. */
function fan(others, width) {
  const [boxWidth, step] = [148, others > 3 ? 76 : others > 2 ? 96 : 150];
  const height = BOX_HEIGHT + step * Math.max(0, others - 1);
  const right = width - boxWidth;
  const straight = right - 140;
  const bend = (boxWidth + straight) / 2;
  const other = (place) => {
    const y = BOX_HEIGHT / 2 + step * place;
    const from = height / 2 + (place - (others - 1) / 2) * Math.min(16, 40 / others);
    return {
      x: right,
      y,
      label: right - 70,
      path: `M${boxWidth} ${from}C${bend} ${from} ${bend} ${y} ${straight} ${y}H${right}`,
    };
  };
  return { height, boxWidth, other, own: { x: others ? 0 : right / 2, y: height / 2 } };
}

/** For narrow screens: the local region on top, and the others below it. */
function tree(others, width) {
  const [boxWidth, step] = [136, 80];
  const right = width - boxWidth;
  const other = (place) => {
    const [x, y] = [12 + (others - 1 - place) * Math.min(12, 24 / others), BOX_HEIGHT / 2 + step * (place + 1)];
    return { x: right, y, label: (right + 32) / 2, path: `M${x} ${BOX_HEIGHT}V${y - 12}q0 12 12 12H${right}` };
  };
  return { height: BOX_HEIGHT + step * others, boxWidth, other, own: { x: 0, y: BOX_HEIGHT / 2 } };
}

function linkText(region) {
  const age = region.staleness_ms === null ? null : duration(region.staleness_ms);
  if (isPartitioned(region)) return ["no link", age ? `for ${age}` : "no counts yet"];
  const trip = region.rtt_ms === null ? "connected" : `${region.rtt_ms || "< 1"} ms`;
  return [trip, age ? `counts ${age} old` : "no counts yet"];
}

function linkLabel(region, { label: x, y }) {
  const [above, below] = linkText(region);
  const cut = isPartitioned(region);
  return [
    cut && sign("bad", 14, { x: x - 33, y: y - 22 }),
    svg("text", { class: cut ? "name bad" : "name", x: cut ? x + 9 : x, y: y - 10, "text-anchor": "middle" }, above),
    svg("text", { x, y: y + 19, "text-anchor": "middle" }, below),
  ];
}

function box(cluster, region, { x, y }, width) {
  const isOwn = region.region === cluster.region;
  const cut = !isOwn && isPartitioned(region);
  const [all, up] = [region.nodes.length, region.nodes.filter(isReached).length];
  const nodes = up === all ? count(all, "node") : `${up} of ${count(all, "node")}`;
  const letters = Math.floor((width - 40) / 8);
  const name = region.region.length > letters ? `${region.region.slice(0, letters - 1)}…` : region.region;
  const kind = isOwn ? "box own" : cut ? "box cut" : "box";
  return svg(
    "g",
    { transform: `translate(${x} ${y - BOX_HEIGHT / 2})` },
    svg("title", {}, region.region),
    svg("rect", { class: kind, width, height: BOX_HEIGHT, rx: 6 }),
    svg("rect", { class: regionColour(cluster, region.region), x: 12, y: 15, width: 10, height: 10, rx: 2 }),
    svg("text", { class: "name", x: 29, y: 25 }, name),
    svg(
      "text",
      { class: up < all && !cut ? "warn" : "", x: 12, y: 45 },
      cut ? "unreachable" : isOwn ? `here · ${nodes}` : nodes,
    ),
  );
}
