// Follows the event stream, and marks the data as out of date whenever no current tick vouches for it.

const SILENCE_MS_MAX = 7000, RECONNECT_MS = 1000;
// The time of the last tick without a problem, by the sender's clock.
let currentAt = null;

function showStatus(connected, problem) {
  const isChanged = connected !== isConnected;
  isConnected = connected;
  isCurrent = !problem;
  document.body.classList.toggle("stale", !isCurrent);
  document.body.classList.toggle("disconnected", !isConnected);
  const age = currentAt === null ? "" : phrase` The dimmed data is from ${createTime(currentAt)}, and may be out of date.`;
  render($("notice"), problem && [problem, age, !isConnected && " Reconnecting…"]);
  if (!observer) render($("from"));
  if (isChanged) drawControls();
}

function showTick({ time, problem }) {
  const isNewDay = formatDay(time) !== formatDay(now);
  now = time;
  if (!problem) currentAt = time;
  showStatus(true, problem);
  if (isNewDay) { drawEvents(); drawJobs(); }
  drawRepairs();
  drawViewsAge();
  loadExplanations();
}

function connect() {
  const eventSource = new EventSource(`${BASE}live${CONTROL ? `?token=${CONTROL.token}` : ""}`);
  const subscribe = (name, handler) => eventSource.addEventListener(name, (event) => handler(JSON.parse(event.data)));
  const disconnect = (reason) => {
    eventSource.close();
    clearTimeout(watchdog);
    const advice = CONTROL ? " If you have started it again, open the address that it has printed." : "";
    showStatus(false, `${CONTROL ? "The cluster" : observer || "The node"} ${reason}.${advice}`);
    setTimeout(connect, RECONNECT_MS);
  };
  let watchdog = setTimeout(disconnect, SILENCE_MS_MAX, "is not responding"), offsetMin = Infinity;
  controls.time = -Infinity;
  subscribe("members", showMembers);
  subscribe("jobs", showJobs);
  subscribe("views", showViews);
  subscribe("repairs", (update) => { repairs = update; drawRing(); });
  subscribe("ring", (update) => { ring = update; drawRing(); drawMap(); });
  subscribe("events", (update) => { events = update; drawEvents(); });
  if (CONTROL) subscribe("controls", showControls); else subscribe("gaps", showGaps);
  subscribe("tick", (tick) => {
    // On a slow link, ticks keep arriving but fall behind. Their delay counts as silence.
    const offset = performance.now() - 1000 * tick.time;
    offsetMin = Math.min(offsetMin, offset);
    clearTimeout(watchdog);
    watchdog = setTimeout(disconnect, SILENCE_MS_MAX - (offset - offsetMin), "is not responding");
    showTick(tick);
  });
  // The browser has closed the stream if it received a status such as 503, or a proxy's 502.
  eventSource.onerror = () => disconnect(eventSource.readyState === EventSource.CLOSED ? "has too many open pages or is not running" : "is not responding");
}

connect();
if (CONTROL) pollGaps();
