// Follows the event stream, and marks the data as out of date whenever no current tick vouches for it.
// A browser has only six connections to a server, so all tabs share one stream. The tab that has connected last passes
// its events on, and the others close their own streams.

const SILENCE_MS_MAX = 7000, FOLLOWER_SILENCE_MS_MAX = 3000, RECONNECT_MS = 1000, TAKEOVER_MS_MAX = 300;
const otherTabs = new BroadcastChannel(`status page ${BASE}`);
// The ID of the stream that this tab follows, or 0. Only the tab that has opened that stream has an event source.
let streamId = 0, eventSource = null, timer = null, offsetMin = Infinity, tickedAt = -Infinity;
// The time of the last tick without a problem, by the sender's clock.
let currentAt = null;
// Whether the browser is closing this tab, or has frozen it in the background.
let isSuspended = false;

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

const HANDLERS = {
  members: showMembers, jobs: showJobs, views: showViews,
  repairs: (update) => { repairs = update; },
  ring: (update) => { ring = update; drawRing(); drawMap(); },
  events: (update) => { events = update; drawEvents(); },
  ...CONTROL ? { controls: showControls } : { gaps: showGaps },
  tick: (tick) => {
    tickedAt = performance.now();
    // On a slow link, ticks keep arriving but fall behind. Their delay counts as silence.
    const offset = tickedAt - 1000 * tick.time;
    offsetMin = Math.min(offsetMin, offset);
    if (eventSource) schedule(handleSilence, SILENCE_MS_MAX - (offset - offsetMin));
    // The tab with the stream may have been closed while it was busy. Only a new stream shows whether the node is silent.
    else schedule(() => disconnect(""), FOLLOWER_SILENCE_MS_MAX);
    showTick(tick);
  },
};

// A tab waits either for the next tick or for its time to reconnect.
function schedule(action, delayMs) {
  clearTimeout(timer);
  timer = setTimeout(action, delayMs);
}

function closeStream() {
  eventSource?.close();
  eventSource = null;
  streamId = 0;
}

// Without a reason, the tab that had the stream was closed. The random delay lets one of the others go first.
function disconnect(reason) {
  closeStream();
  const advice = CONTROL ? " If you have started it again, open the address that it has printed." : "";
  if (reason) showStatus(false, `${CONTROL ? "The cluster" : observer || "The node"} ${reason}.${advice}`);
  schedule(connect, (isConnected ? 0 : RECONNECT_MS) + Math.random() * TAKEOVER_MS_MAX);
}
const handleSilence = () => disconnect("is not responding");

// Every stream starts with all parts of the page, so a tab can follow a stream only from its start.
function handleMessage({ id, name, data }) {
  if (name === "start" && id > streamId) {
    closeStream();
    [streamId, offsetMin, controls.time] = [id, Infinity, -Infinity];
    schedule(handleSilence, SILENCE_MS_MAX);
  } else if (id === streamId) {
    // A stream also fails when its tab is closed. So a tab believes another's failure only after a silence of its own.
    if (name === "end") disconnect(eventSource || performance.now() - tickedAt > SILENCE_MS_MAX ? data : "");
    else HANDLERS[name]?.(JSON.parse(data));
  }
}

function share(name, data, id = streamId) {
  otherTabs.postMessage({ id, name, data });
  handleMessage({ id, name, data });
}

function connect() {
  // The timers of a closing tab still fire, and the other tabs would wait in vain for its stream.
  if (isSuspended) return;
  share("start", null, Date.now() + Math.random());
  eventSource = new EventSource(`${BASE}live`);
  for (const name of Object.keys(HANDLERS)) eventSource.addEventListener(name, (event) => share(name, event.data));
  eventSource.onerror = ({ target }) => {
    // The browser has closed the stream if it received a status such as 503, or a proxy's 502.
    const reason = target.readyState === EventSource.CLOSED ? "has too many open pages or is not running" : "is not responding";
    // A proxy may end a stream that has had a tick, so only the next one can show a fault.
    share("end", offsetMin < Infinity ? "" : reason);
  };
}

function suspend() {
  isSuspended = true;
  if (eventSource) share("end", "");
}

function resume() {
  if (!isSuspended) return;
  isSuspended = false;
  showStatus(false, "The browser had suspended this tab.");
  connect();
}

otherTabs.onmessage = (event) => handleMessage(event.data);
window.addEventListener("pagehide", suspend);
window.addEventListener("pageshow", resume);
document.addEventListener("freeze", suspend);
document.addEventListener("resume", resume);
connect();
if (CONTROL) pollGaps();
