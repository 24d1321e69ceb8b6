// The event stream that keeps the page current.

const RECONNECT_MS = 3000;

function connect() {
  const eventSource = new EventSource(`${BASE}live`);
  const subscribe = (name, handler) => eventSource.addEventListener(name, (event) => handler(JSON.parse(event.data)));
  subscribe("members", showMembers);
  subscribe("jobs", showJobs);
  subscribe("views", (update) => { views = update ?? {}; drawMap(); });
  subscribe("repairs", (update) => { repairs = update; showRepairs(); });
  subscribe("ring", (update) => { showRing(update); drawMap(); });
  if (!CONTROL) subscribe("gaps", showGaps);
  subscribe("events", showEvents);
  subscribe("nodes", showNodes);
  subscribe("stopped", () => { $("from").textContent = "This node has stopped. Reconnecting…"; });
  eventSource.onerror = () => {
    // A browser reconnects by itself after a network error, but gives up after a status such as 503.
    const isRejected = eventSource.readyState === EventSource.CLOSED;
    if (isRejected) setTimeout(connect, RECONNECT_MS);
    const problem = isRejected ? "has too many open pages or is not running" : "is not responding";
    $("from").textContent = `${observer || "The node"} ${problem}, so this view may be out of date. Reconnecting…`;
  };
}

connect();
if (CONTROL) pollGaps();
