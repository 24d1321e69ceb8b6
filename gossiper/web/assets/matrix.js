// The liveness matrix.

const CELL_LABELS = { ...LIVENESS_LABELS, suspect: "no reply", silent: "no data", self: "itself" };
const CELL_PIXELS_MAX = 96, MAP_PIXELS_MIN = 160, VIEWS_AGE_SHOWN_SECONDS_MIN = 5;
let selectedCell = null, viewsCollectedAt = null;

function showViews(update) {
  views = update?.views ?? {};
  viewsCollectedAt = update?.time ?? null;
  drawMap();
}

// A large cluster collects its views only every few minutes.
function drawViewsAge() {
  const age = now - (viewsCollectedAt ?? now);
  render($("views-age"), observer && `collected by ${displayName(observer)}${age < VIEWS_AGE_SHOWN_SECONDS_MIN ? "" : ` ${formatDuration(age)} ago`}`);
}

function getLiveness(viewer, target) {
  if (viewer === target) return "self";
  if (viewer === observer) return members.find((member) => member.endpoint === target)?.liveness;
  // The views omit the members that are alive, and also one that has joined since they were collected.
  const isCovered = target in views || views[observer]?.[target];
  return views[viewer] && isCovered ? views[viewer][target] ?? "alive" : "silent";
}

function shortNames(names) {
  if (names.every((name) => nodes[name])) return names.map(displayName);
  const hosts = new Set(names.map((name) => name.slice(0, name.lastIndexOf(":"))));
  const ports = new Set(names.map((name) => name.slice(name.lastIndexOf(":"))));
  if (hosts.size === 1) return names.map((name) => name.slice(name.lastIndexOf(":")));
  return ports.size === 1 ? names.map((name) => name.slice(0, name.lastIndexOf(":"))) : names;
}

// On a desktop, the panel has a fixed height, which the matrix shares with the text below it.
function measureMapHeight() {
  const panel = $("matrix"), style = getComputedStyle(panel);
  if (style.overflowY === "visible") return Infinity;
  const bottom = panel.getBoundingClientRect().bottom - parseFloat(style.paddingBottom) - parseFloat(style.borderBottomWidth);
  const spare = bottom - $("cell").getBoundingClientRect().bottom - panel.scrollTop;
  return Math.max(MAP_PIXELS_MIN, $("map").getBoundingClientRect().height + spare);
}

function drawMap() {
  const canvas = $("map"), names = members.map((member) => member.endpoint), count = names.length;
  if (!count) return;
  if (selectedCell) describeCell(...selectedCell);
  showFindings(names);
  const style = getComputedStyle(document.documentElement), color = (name) => style.getPropertyValue(`--${name}`);
  const width = canvas.parentElement.clientWidth - 34, context = canvas.getContext("2d"), ratio = devicePixelRatio || 1;
  const labels = shortNames(names), font = "12px system-ui, sans-serif";
  context.font = font;
  const side = Math.min(width, innerHeight * 0.6, measureMapHeight());
  const label = count <= Math.min(30, side / 18) ? Math.ceil(Math.max(...labels.map((name) => context.measureText(name).width))) + 8 : 0;
  const fitted = Math.min(CELL_PIXELS_MAX, (side - label) / count);
  const size = Math.max(1, fitted > 6 ? Math.floor(fitted) : fitted), gap = size > 6 ? 2 : 0, upright = size >= label, top = label && (upright ? 18 : label);
  canvas.width = (label + size * count) * ratio;
  canvas.height = (top + size * count) * ratio;
  canvas.style.width = `${label + size * count}px`;
  context.scale(ratio, ratio);
  context.font = font;
  context.textBaseline = "middle";
  names.forEach((viewer, y) => names.forEach((target, x) => {
    const state = getLiveness(viewer, target), [left, cellTop] = [label + x * size, top + y * size];
    context.fillStyle = color(state === "self" ? "line" : state);
    if (gap) context.fillRect(left, cellTop, size - gap, size - gap); else context.fillRect(Math.floor(left), Math.floor(cellTop), Math.ceil(size), Math.ceil(size));
    const mark = { suspect: "?", down: "×" }[state];
    if (!mark || size < 14) return;
    context.font = `${Math.max(12, size / 3)}px system-ui, sans-serif`;
    context.fillStyle = "#fff";
    context.textAlign = "center";
    context.fillText(mark, left + (size - gap) / 2, cellTop + (size - gap) / 2);
  }));
  context.fillStyle = color("soft");
  context.font = font;
  if (label) labels.forEach((name, i) => {
    context.textAlign = "right";
    context.fillText(name, label - 6, top + (i + 0.5) * size);
    context.save();
    context.translate(label + (i + 0.5) * size - gap / 2, top - 6);
    if (upright) context.textAlign = "center"; else { context.rotate(-Math.PI / 2); context.textAlign = "left"; }
    context.fillText(name, 0, upright ? -3 : 0);
    context.restore();
  });
  Object.assign(canvas, { cells: { label, top, size } });
}

function showFindings(names) {
  // A live member without a view must not appear to agree with the others.
  const silent = names.filter((name) => views[name] === null);
  const lines = names.flatMap((target) => {
    const others = names.filter((viewer) => viewer !== target && views[viewer]);
    const observersByState = { suspect: [], down: [], unknown: [] };
    for (const name of others) observersByState[getLiveness(name, target)]?.push(name);
    return Object.entries(observersByState).flatMap(([state, observers]) => {
      if (!observers.length) return [];
      const isUnanimous = observers.length === others.length && silent.every((name) => name === target);
      if (state === "suspect" && isUnanimous) return [`${displayName(target)} is not replying to any member`];
      const observersText = isUnanimous ? "all others" : observers.length > 3 ? `${observers.length} of ${others.length}` : observers.map(displayName).join(", ");
      return [state === "suspect" ? `${displayName(target)} is not replying to ${observersText}` : `${displayName(target)} is ${LIVENESS_LABELS[state]} according to ${observersText}`];
    });
  });
  if (silent.length) lines.unshift(`No view from ${formatNames(silent)}`);
  const text = lines.length > 8 ? [...lines.slice(0, 7), `and ${lines.length - 7} more`] : lines;
  render($("findings"), text.map((line) => withKey(line, createElement("li", line))));
}

function describeCell(x, y) {
  selectedCell = [x, y].map((index) => Math.max(0, Math.min(members.length - 1, index)));
  const endpoints = selectedCell.map((index) => members[index]?.endpoint), state = getLiveness(endpoints[1], endpoints[0]), [target, viewer] = endpoints.map(displayName);
  render($("cell"), state === "self" ? viewer : state === "silent" ? `${viewer} has not reported on ${target}`
    : state === "suspect" ? `${viewer} gets no reply from ${target}` : `${viewer} sees ${target} as ${CELL_LABELS[state]}`);
}
for (const kind of ["pointermove", "pointerdown"]) $("map").addEventListener(kind, (event) => {
  const { label, top, size } = $("map").cells ?? {}, [x, y] = [event.offsetX - label, event.offsetY - top];
  if (x >= 0 && y >= 0) describeCell(Math.floor(x / size), Math.floor(y / size));
});
$("map").addEventListener("keydown", (event) => {
  const step = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
  if (!step) return;
  event.preventDefault();
  const [x, y] = selectedCell ?? [0, 0];
  describeCell(x + step[0], y + step[1]);
});
addEventListener("resize", drawMap);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawMap);
