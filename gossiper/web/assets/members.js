// The list of members, and their explanations.

// These keys are displayed elsewhere or are only useful to programs.
const HIDDEN_KEYS = /^(STATUS|LOAD|HEALTH|HOST_ID|INTERNAL_|RELEASE_VERSION|NET_VERSION|REMOV|PLACEMENT|REPLICA_|REPAIRS_|FILLED_|MISSED_|LEADERSHIP|JOB_RUNS|HANDLERS|antientropy\.)/;
const LARGE_CLUSTER_MIN = 12, INLINE_EXPLANATIONS_MAX = 3, EXPLANATION_TIMEOUT_MS = 10000;
// An explanation calls every member, so a large cluster refreshes it less often. A verdict alone rarely changes.
const EXPLANATION_REFRESH_MS_MIN = 3000, EXPLANATION_REFRESH_MS_PER_MEMBER = 200, VERDICT_REFRESH_FACTOR = 5;
const rows = new Map(), explanations = new WeakMap();
const compareMembers = (a, b) => compareNames(displayName(a.endpoint), displayName(b.endpoint));

function showMembers(update) {
  members = update.members.sort(compareMembers);
  observer = update.observer;
  departures = update.departures ?? {};
  document.title = `Cluster ${update.cluster}`;
  render($("cluster"), phrase`Cluster ${update.cluster}`);
  render($("from"), `${formatCount(members.length, "member")}, as seen by ${displayName(observer)}`);
  for (const label of document.querySelectorAll(".observer")) render(label, `view of ${displayName(observer)}`);
  render($("counts"), Object.keys(LIVENESS_LABELS).map((state) => {
    const count = members.filter((member) => member.liveness === state).length;
    return count > 0 && [withKey(state, createElement("span", `${count} ${LIVENESS_LABELS[state]}`, `count ${state}`)), " \u00a0 "];
  }));
  $("no-values").hidden = update.has_values;
  drawMembers();
  drawMap();
}

function drawMembers() {
  const known = new Set(members.map((member) => member.endpoint));
  // A process of a local cluster needs its buttons even if no node reports it.
  const unreported = Object.keys(nodes).filter((endpoint) => !known.has(endpoint)).map((endpoint) => ({ endpoint, departure: departures[endpoint]?.toLowerCase(), serving: true, values: {} }));
  const listed = [...members, ...unreported].sort(compareMembers), isLarge = listed.length >= LARGE_CLUSTER_MIN;
  $("filter").hidden = !isLarge;
  $("members").classList.toggle("many", isLarge && !CONTROL);
  const rank = (member) => ({ down: 0, suspect: 1, unknown: 2 })[member.liveness] ?? (!member.serving ? 3 : listLedRoles(member).length ? 4 : 5);
  // A long list starts with unhealthy members and leaders. Rows with buttons must not change places under the pointer.
  if (isLarge && !CONTROL) listed.sort((a, b) => rank(a) - rank(b));
  const first = members[0]?.values ?? {};
  const sharedKeys = new Set(Object.keys(first).filter((key) => members.length > 1 && members.every((member) => member.values[key] === first[key])));
  for (const endpoint of rows.keys()) if (!known.has(endpoint) && !nodes[endpoint]) rows.delete(endpoint);
  arrange($("members"), listed.map((member) => drawMember(member, sharedKeys)));
  loadExplanations();
  applyFilter();
}

function drawMember(member, sharedKeys) {
  if (!rows.has(member.endpoint)) {
    const details = createElement("details", ["summary", "pre", "dl"].map((tag) => createElement(tag)));
    details.addEventListener("toggle", loadExplanations);
    rows.set(member.endpoint, createElement("div", [details, createElement("p", "", "why"), createElement("p", "", "failure warning"), createElement("div", "", "buttons")]));
  }
  const row = rows.get(member.endpoint), [summary, , list] = row.firstChild.children, node = nodes[member.endpoint];
  showButtons(row.lastChild, node);
  const values = Object.entries(member.values), roles = listLedRoles(member);
  const visibleValues = values.filter(([key]) => !HIDDEN_KEYS.test(key) && !sharedKeys.has(key)).sort(([a], [b]) => (a < "a") - (b < "a"));
  // Rendering a thousand rows takes a third of a second, and an update usually changes one.
  const inputs = JSON.stringify([member, node, roles, visibleValues]);
  if (row.renderedInputs === inputs) return row;
  row.renderedInputs = inputs;
  row.className = member.liveness ?? "";
  const state = [LIVENESS_LABELS[member.liveness] ?? member.departure ?? "no data", member.status !== "NORMAL" && member.status].filter(Boolean).join(", ");
  const parts = {
    name: createElement("b", node?.name, "name"),
    endpoint: createElement("b", member.endpoint),
    state: createElement("span", state, "soft"),
    process: node && node.state !== "running" && !(member.departure && node.state === "stopped") && createElement("span", node.state, "process"),
    leader: roles.length > 0 && Object.assign(createElement("span", "leader", "badge"), { title: `Leader of ${roles.join(", ")}` }),
    health: !member.serving && member.liveness !== "down" && createElement("span", phrase`not serving: ${nameNodes(member.reason ?? "") || "no reason given"}`),
    values: createElement("span", joinContent(visibleValues.map(([key, value]) => withKey(key, createElement("span", phrase`${key.toLowerCase()} ${value}`))), " · "), "says soft small"),
  };
  render(summary, Object.entries(parts).map(([key, part]) => part && withKey(key, part)));
  render(row.querySelector(".failure"), node?.failure && nameNodes(node.failure));
  render(list, values.map(([key, value]) => [withKey(key, createElement("dt", key)), withKey(key, createElement("dd", value))]));
  return row;
}

function applyFilter() {
  const words = $("filter").hidden ? "" : $("filter").value.toLowerCase();
  for (const row of rows.values()) row.hidden = !row.textContent.toLowerCase().includes(words);
}
$("filter").addEventListener("input", applyFilter);

// The verdict is shown for the first members that are down. An expanded row also has the evidence, with its ages.
function loadExplanations() {
  const byEndpoint = new Map(members.map((member) => [member.endpoint, member]));
  const inline = members.filter((member) => member.liveness === "down").slice(0, INLINE_EXPLANATIONS_MAX);
  const refreshMs = Math.max(EXPLANATION_REFRESH_MS_MIN, EXPLANATION_REFRESH_MS_PER_MEMBER * members.length);
  for (const [endpoint, row] of rows) {
    const [details, verdict] = row.children, member = byEndpoint.get(endpoint);
    const subject = member && (details.open || inline.includes(member)) ? `${observer} ${member.liveness} ${member.generation} ${nodes[endpoint]?.state}` : "";
    const previous = explanations.get(row);
    if (previous?.subject !== subject) render(verdict);
    if (previous?.subject !== subject || previous.isOpen !== details.open) {
      render(details.children[1]);
      explanations.set(row, { subject, isOpen: details.open, dueAt: 0 });
    }
    if (subject && isCurrent && !document.hidden && performance.now() >= explanations.get(row).dueAt) loadExplanation(endpoint, row, refreshMs);
  }
}

async function loadExplanation(endpoint, row, refreshMs) {
  const request = Object.assign(explanations.get(row), { dueAt: Infinity }), [details, verdictElement] = row.children;
  const text = await fetch(`${BASE}why?endpoint=${encodeURIComponent(endpoint)}`, { signal: AbortSignal.timeout(EXPLANATION_TIMEOUT_MS) })
    .then((response) => response.ok ? response.text() : null).catch(() => null);
  if (explanations.get(row) !== request) return;  // The member has changed meanwhile.
  request.dueAt = performance.now() + refreshMs * (request.isOpen || !text ? 1 : VERDICT_REFRESH_FACTOR);
  const [, verdict, evidence = ""] = nameNodes(text ?? "No current explanation is available.").match(/^([^]*?)(?:\n(?=To remove|\n)([^]*))?$/);
  render(verdictElement, verdict.replaceAll("\n", " "));
  if (request.isOpen) render(details.children[1], evidence.split(/(?<=\n)/));
}
