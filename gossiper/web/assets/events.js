// The list of events.

const EVENT_TEXTS = {
  joined: "joined the cluster", alive: "is alive", suspected: "is suspected: it is not replying", trusted: "is replying again",
  restarted: "restarted", left: "left the cluster", removed: "was removed by an operator", forgotten: "was dropped from the cluster view",
  replaced: "replaced another member",
};
const HANDOFF_TEXTS = { joining: "is receiving its first partitions", moving: "is moving partitions", leaving: "is handing off all of its partitions", normal: "finished its handoff" };
const EVENT_CLASSES = { alive: "alive", trusted: "alive", suspected: "suspect", dead: "down", leader: "leader" };
let eventItems = new Map();

function describeValue(key, value) {
  if (key !== "HEALTH") return value === null ? `deleted ${key}` : `published ${key} = ${value}`;
  const [state, ...reason] = (value ?? "serving").split(",");
  return state === "serving" ? "is serving" : `is not serving: ${reason.join(",") || "no reason given"}`;
}

function describeEvent(event) {
  switch (event.event) {
    case "dead": return event.reason === "shutdown" ? "shut down" : event.reason === "convicted" ? "is down" : `is down: ${event.reason}`;
    case "leader": return event.endpoint ? `became the leader of ${event.role}` : `The role ${event.role} has no leader`;
    case "handoff": return HANDOFF_TEXTS[event.state] ?? event.state;
    case "user_event": return `broadcast the event ${event.name}`;
    case "changed": return Object.entries(event.values).map(([key, value]) => describeValue(key, value)).join(", ") + (event.omitted ? ` and ${event.omitted} more` : "");
    default: return EVENT_TEXTS[event.event] ?? event.event;
  }
}

function createEventItem(event) {
  const item = createElement("li", "", EVENT_CLASSES[event.event]), text = createElement("span");
  if (event.endpoint) text.append(createElement("b", displayName(event.endpoint)), " ");
  text.append(describeEvent(event));
  if (event.token) text.append(createElement("div", `token ${event.token}`, "soft"));
  item.append(createTime(event.time), text);
  return item;
}

// The server sends its whole history. Existing items stay in place, which preserves the scroll position and selected text.
function showEvents(events) {
  const items = new Map(events.map((event) => {
    const key = `${event.number} ${event.time}`;
    return [key, eventItems.get(key) ?? createEventItem(event)];
  }));
  for (const [key, item] of eventItems) if (!items.has(key)) item.remove();
  [...items.values()].forEach((item, index) => {
    if ($("events").children[index] !== item) $("events").insertBefore(item, $("events").children[index] ?? null);
  });
  eventItems = items;
  $("no-events").hidden = events.length > 0;
}
