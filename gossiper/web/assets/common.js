// The state and the helpers that all panels share.
// Data from other nodes is always inserted as text, never as HTML.
const CONTROL = /*control*/ null;
const BASE = location.pathname.replace(/\/?$/, "/");
const $ = (id) => document.getElementById(id);
const createElement = (tag, text = "", className = "") => {
  const element = document.createElement(tag);
  element.textContent = text;
  if (className) element.className = className;
  return element;
};
const createSvgElement = (tag, attributes) => {
  const element = document.createElementNS($("svg-namespace").namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
};
const LIVENESS_LABELS = { alive: "alive", suspect: "suspect", down: "down", unknown: "not confirmed" };
const CELL_LABELS = { ...LIVENESS_LABELS, suspect: "no reply", silent: "no data", self: "itself" };
// These keys are displayed elsewhere or are only useful to programs.
const HIDDEN_KEYS = /^(STATUS|LOAD|HEALTH|HOST_ID|INTERNAL_|RELEASE_VERSION|NET_VERSION|REMOV|PLACEMENT|REPLICA_|REPAIRS_|FILLED_|MISSED_|LEADERSHIP|JOB_RUNS|HANDLERS|antientropy\.)/;
const LARGE_CLUSTER_MIN = 12, CELL_PIXELS_MAX = 96, MAP_PIXELS_MIN = 160, INLINE_EXPLANATIONS_MAX = 3, BYTE_UNITS = ["B", "kB", "MB", "GB", "TB"];
let members = [], jobs = [], views = {}, observer = "", nodes = {}, repairs = null, selectedCell = null, sharedKeys = new Set();
const rows = new Map(), explanationKeys = new Map();

// The nodes of a local development cluster have display names.
const displayName = (endpoint) => nodes[endpoint]?.name ?? endpoint;
const compareNames = (a, b) => a.localeCompare(b, "en", { numeric: true });
function formatDuration(seconds) {
  // An age is negative if the browser's clock is behind the node's.
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([minimum]) => seconds >= minimum) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / size))} ${unit}`;
}
function createTime(seconds) {
  const date = new Date(seconds * 1000);
  const day = date.toDateString() === new Date().toDateString() ? "" : `${date.toLocaleDateString("en-GB", { day: "numeric", month: "short" })} `;
  return Object.assign(createElement("time", day + date.toLocaleTimeString("en-GB")), { title: date.toString() });
}
function formatBytes(number) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(number, 1)) / 3));
  return `${(number / 1000 ** power).toFixed(power ? 1 : 0)} ${BYTE_UNITS[power]}`;
}

const formatCount = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
