// Shows the `Page` that is in this file as JSON. `#dark` or `#light` in the address chooses a theme.

const page = JSON.parse(document.getElementById("page").textContent);
/** One function for each chart, which draws it again. */
const drawings = [];

function element(name, attributes, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children.filter(Boolean));
  return made;
}

/** A text in which backticks mark code. No line breaks between a number and its unit. */
function prose(text) {
  const pieces = text.replace(/(\d) (%|s|ms|GB)(?!\w)/g, "$1\u00a0$2").split("`");
  return pieces.map((piece, at) => (at % 2 ? element("code", {}, piece) : piece));
}

const section = ({ title, caption }, ...content) =>
  element("section", {}, element("h2", {}, title), caption && element("p", {}, caption), ...content);

function showBar(cell, largest) {
  const length = (value) => `${value ? Math.max((100 * value) / largest, 1) : 0}%`;
  return shape(
    "svg",
    { width: "100%", height: 8, "aria-hidden": true },
    shape("rect", { class: "track", width: "100%", height: 8 }),
    shape("rect", { class: "bar", width: length(cell.worst), y: 3, height: 2 }),
    shape("rect", { class: "bar", width: length(cell.value), height: 8 }),
  );
}

function showTable(table) {
  const largest = (unit) => {
    const cells = table.rows.flatMap((row) => row.cells.filter((_, at) => table.columns[at].unit === unit));
    // A tiny percentage must not fill its bar.
    return Math.max(1, ...cells.flatMap((cell) => [cell.value, cell.worst]));
  };
  const showCell = (cell, at) => {
    const { title, unit } = table.columns[at];
    const bar = unit !== "ms" && cell.value !== null && showBar(cell, largest(unit));
    return element("td", { "data-title": title }, element("b", {}, cell.text), " ", element("small", {}, cell.detail), bar);
  };
  const showRow = (row) => {
    const tag = row.is_chosen && element("span", { class: "tag" }, "take this");
    const name = element("th", { scope: "row" }, element("b", {}, row.name), tag, element("small", {}, row.note));
    return element("tr", { class: row.is_chosen ? "chosen" : "" }, name, ...row.cells.map(showCell));
  };
  const titles = [table.first, ...table.columns.map((column) => column.title)];
  const head = element("thead", {}, element("tr", {}, ...titles.map((title) => element("th", { scope: "col" }, title))));
  return section(table, element("table", {}, head, element("tbody", {}, ...table.rows.map(showRow))));
}

function showFigure(figure) {
  const names = figure.charts[0].names;
  const keys = names.map((name, at) => element("span", {}, element("i", { class: seriesClass(figure, at) }), name));
  const hasLead = figure.has_lead || figure.charts.length === 1;
  const charts = figure.charts.map((chart, at) => {
    const isWide = hasLead && at === 0;
    const canvas = element("div", {});
    const height = isWide && chart.limit !== null ? 270 : 160;
    drawings.push(() => canvas.replaceChildren(drawChart(figure, chart, canvas.clientWidth, height)));
    return element("div", { class: isWide ? "wide" : "" }, chart.title && element("h3", {}, chart.title), canvas);
  });
  const isInThrees = (charts.length - hasLead) % 3 === 0;
  return section(
    figure,
    names.length > 1 && element("div", { class: "legend" }, ...keys),
    element("div", { class: isInThrees ? "charts three" : "charts" }, ...charts),
  );
}

function showPart(part, at) {
  const start = part.emphasis ? part.headline.lastIndexOf(part.emphasis) : -1;
  const words =
    start < 0
      ? [part.headline]
      : [part.headline.slice(0, start), element("em", {}, part.emphasis), part.headline.slice(start + part.emphasis.length)];
  const cautions = part.cautions.map(({ title, text, is_failure }) =>
    element("p", { class: is_failure ? "failure" : "" }, element("b", {}, title), ...prose(text)),
  );
  const summary = element("p", {}, ...prose(part.summary));
  return element(
    "article",
    { id: `part-${at}` },
    part.subject && element("p", { class: "subject" }, part.subject),
    element("h1", { class: part.headline.length > 30 ? "long" : "" }, ...words),
    element("div", { class: "answer" }, summary, cautions.length && element("div", { class: "cautions" }, ...cautions)),
    ...part.tables.map(showTable),
    ...part.figures.map(showFigure),
  );
}

function themeButton() {
  const root = document.documentElement;
  const button = element("button", {});
  const choose = (theme) => {
    root.dataset.theme = theme;
    button.textContent = theme === "dark" ? "Light" : "Dark";
  };
  const usual = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  choose(["dark", "light"].find((theme) => location.hash === `#${theme}`) ?? usual);
  button.onclick = () => choose(button.textContent.toLowerCase());
  return button;
}

const links = page.parts.map((part, at) =>
  element("p", {}, element("a", { href: `#part-${at}` }, part.subject), ": ", element("b", {}, part.headline)),
);
const facts = page.facts.flatMap(([topic, text]) => [element("dt", {}, topic), element("dd", {}, ...prose(text))]);
const command = element("div", { class: "command" }, element("code", {}, page.command));
document.title = `${page.title}: a simulation by Tidegate`;
document.body.append(
  element(
    "main",
    {},
    element("header", {}, element("span", {}, `Tidegate simulation: ${page.title}`), themeButton()),
    links.length > 1 && element("nav", {}, ...links),
    ...page.parts.map(showPart),
    section({ title: "What was simulated" }, element("dl", {}, ...facts), command),
  ),
);
const draw = () => drawings.forEach((drawing) => drawing());
for (const event of ["resize", "beforeprint"]) addEventListener(event, draw);
draw();
