// The state and the helpers that all panels share.

const CONTROL = /*control*/ null;
const BASE = location.pathname.replace(/\/?$/, "/");
const LIVENESS_LABELS = { alive: "alive", suspect: "suspect", down: "down", unknown: "not confirmed" };
const PARTITION_COUNT = 256, NAMES_SHOWN_MAX = 3, BYTE_UNITS = ["B", "kB", "MB", "GB", "TB"];
// The latest data from the observer, which is the node whose view is shown.
let observer = "", members = [], jobs = [], views = {}, events = [], repairs = null, ring = null;
// The status of each endpoint that has left or was removed.
let departures = {};
// The processes of a local cluster, by endpoint.
let nodes = {};
// The time of the last tick. The browser's own clock may be wrong.
let now = 0;
// A local cluster can be connected without being current, because its buttons work while no node responds.
let isConnected = false, isCurrent = false;

// The nodes of a local development cluster have display names.
const displayName = (endpoint) => nodes[endpoint]?.name ?? endpoint;
// A node's own messages name its peers by their endpoints.
const nameNodes = (text) => text.replace(/\d+(\.\d+){3}:\d+/g, displayName);
const compareNames = (a, b) => a.localeCompare(b, "en", { numeric: true });
function formatNames(endpoints) {
  const names = [...new Set(endpoints)].map(displayName).sort(compareNames), omittedCount = names.length - NAMES_SHOWN_MAX;
  return names.slice(0, NAMES_SHOWN_MAX).join(", ") + (omittedCount > 0 ? ` and ${omittedCount} more` : "");
}
function formatDuration(seconds) {
  // An age is negative if another node's clock is ahead of the observer's.
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([minimum]) => seconds >= minimum) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / size))} ${unit}`;
}
const formatDay = (seconds) => new Date(seconds * 1000).toDateString();
function createTime(seconds) {
  const date = new Date(seconds * 1000);
  const day = formatDay(seconds) === formatDay(now) ? "" : `${date.toLocaleDateString("en-GB", { day: "numeric", month: "short" })} `;
  return Object.assign(createElement("time", day + date.toLocaleTimeString("en-GB")), { title: date.toString() });
}
function formatBytes(number) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(number, 1)) / 3));
  return `${(number / 1000 ** power).toFixed(power ? 1 : 0)} ${BYTE_UNITS[power]}`;
}

const formatCount = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
