// The list of events.

const EVENT_TEXTS = {
  joined: "joined the cluster", alive: "is alive", suspected: "is suspected: it is not replying", trusted: "is replying again",
  restarted: "restarted", left: "left the cluster", removed: "was removed by an operator", forgotten: "was dropped from the cluster view",
  replaced: "replaced another member",
};
const HANDOFF_TEXTS = { joining: "is receiving its first partitions", moving: "is moving partitions", leaving: "is handing off all of its partitions", normal: "finished its handoff" };
const EVENT_CLASSES = { alive: "alive", trusted: "alive", suspected: "suspect", dead: "down", leader: "leader" };

function describeValue(key, value) {
  if (key !== "HEALTH") return value === null ? phrase`deleted ${key}` : phrase`published ${key} = ${value}`;
  const [state, ...reason] = (value ?? "serving").split(",");
  return state === "serving" ? "is serving" : phrase`is not serving: ${nameNodes(reason.join(",")) || "no reason given"}`;
}

function describeEvent(event) {
  switch (event.event) {
    case "dead": return event.reason === "shutdown" ? "shut down" : event.reason === "convicted" ? "is down" : `is down: ${event.reason}`;
    case "leader": return event.endpoint ? phrase`became the leader of ${event.role}` : phrase`The role ${event.role} has no leader`;
    case "handoff": return HANDOFF_TEXTS[event.state] ?? event.state;
    case "user_event": return phrase`broadcast the event ${event.name}`;
    case "changed": return [joinContent(Object.entries(event.values).map(([key, value]) => describeValue(key, value)), ", "), event.omitted > 0 && ` and ${event.omitted} more`];
    default: return EVENT_TEXTS[event.event] ?? event.event;
  }
}

function createEventItem(event) {
  const subject = event.endpoint && [createElement("b", displayName(event.endpoint)), " "];
  const text = createElement("span", [subject, describeEvent(event), event.token && createElement("div", `token ${event.token}`, "soft")]);
  const className = event.event === "dead" && event.reason === "shutdown" ? "" : EVENT_CLASSES[event.event];
  return withKey(`${event.number} ${event.time}`, createElement("li", [createTime(event.time), text], className));
}

function drawEvents() {
  // A member that leaves or is removed has an event of its own.
  render($("events"), events.filter((event) => event.event !== "dead" || !["LEFT", "removed"].includes(event.reason)).map(createEventItem));
  $("no-events").hidden = events.length > 0 || !observer;
}
