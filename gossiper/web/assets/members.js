// The list of members, and their explanations.

function showMembers(update) {
  members = update.members.sort((a, b) => compareNames(displayName(a.endpoint), displayName(b.endpoint)));
  observer = update.observer;
  document.title = $("cluster").textContent = `Cluster ${update.cluster}`;
  drawMembers();
}

function drawMembers() {
  $("from").textContent = `${members.length} member${members.length === 1 ? "" : "s"}, as seen by ${displayName(observer)}`;
  $("counts").replaceChildren(...Object.keys(LIVENESS_LABELS).flatMap((state) => {
    const count = members.filter((member) => member.liveness === state).length;
    return count ? [createElement("span", `${count} ${LIVENESS_LABELS[state]}`, `count ${state}`), " \u00a0 "] : [];
  }));
  $("filter").hidden = members.length < LARGE_CLUSTER_MIN;
  $("members").classList.toggle("many", !$("filter").hidden);
  const rank = (member) => ({ down: 0, suspect: 1, unknown: 2 })[member.liveness] ?? (!member.serving ? 3 : listLedRoles(member).length ? 4 : 5);
  // In a small cluster, keep the order stable instead of listing unhealthy members and leaders first.
  const sortedMembers = members.length < LARGE_CLUSTER_MIN ? members : [...members].sort((a, b) => rank(a) - rank(b) || compareNames(displayName(a.endpoint), displayName(b.endpoint)));
  const endpoints = new Set(members.map((member) => member.endpoint)), first = members[0]?.values ?? {};
  sharedKeys = new Set(Object.keys(first).filter((key) => members.length > 1 && members.every((member) => member.values[key] === first[key])));
  for (const [endpoint, row] of rows) if (!endpoints.has(endpoint)) { row.remove(); rows.delete(endpoint); }
  let downCount = 0;
  sortedMembers.forEach((member, index) => {
    const row = showMember(member);
    if ($("members").children[index] !== row) $("members").insertBefore(row, $("members").children[index] ?? null);
    loadExplanation(member, member.liveness === "down" && downCount++ < INLINE_EXPLANATIONS_MAX);
  });
  applyFilter();
  drawMap();
}

const listLedRoles = (member) => jobs.filter((job) => job.leader === member.endpoint).map((job) => job.role);

function showMember(member) {
  let row = rows.get(member.endpoint);
  if (!row) {
    row = createElement("div");
    const details = createElement("details");
    details.append(createElement("summary"), createElement("pre"), createElement("dl"));
    details.addEventListener("toggle", () => loadExplanation(members.find((other) => other.endpoint === member.endpoint)));
    row.append(details, createElement("p", "", "why"), createElement("div", "", "buttons"));
    rows.set(member.endpoint, row);
  }
  row.className = member.liveness;
  const [summary, , list] = row.firstElementChild.children;
  const values = Object.entries(member.values);
  const visibleValues = values.filter(([key]) => !HIDDEN_KEYS.test(key) && !sharedKeys.has(key)).sort(([a], [b]) => (a < "a") - (b < "a"));
  const state = member.status && member.status !== "NORMAL" ? `${LIVENESS_LABELS[member.liveness]}, ${member.status}` : LIVENESS_LABELS[member.liveness];
  summary.replaceChildren(createElement("b", "", "name"), createElement("b", member.endpoint), createElement("span", state, "soft"));
  const roles = listLedRoles(member);
  if (roles.length) summary.append(Object.assign(createElement("span", "leader", "badge"), { title: `Leader of ${roles.join(", ")}` }));
  if (!member.serving && member.liveness !== "down") summary.append(createElement("span", `not serving: ${member.reason || "no reason given"}`));
  summary.append(createElement("span", visibleValues.map(([key, value]) => `${key.toLowerCase()} ${value}`).join(" · "), "says soft small"));
  list.replaceChildren(...values.flatMap(([key, value]) => [createElement("dt", key), createElement("dd", value)]));
  showButtons(member.endpoint);
  return row;
}

function applyFilter() {
  const words = $("filter").hidden ? "" : $("filter").value.toLowerCase();
  for (const row of rows.values()) row.hidden = !row.textContent.toLowerCase().includes(words);
}
$("filter").addEventListener("input", applyFilter);

// The explanation is shown inline for members that are down, and for other members when their row is expanded.
async function loadExplanation(member, showInline = false) {
  const [details, text] = rows.get(member.endpoint).children;
  const cacheKey = showInline || details.open ? `${member.liveness} ${member.generation}` : "";
  if (explanationKeys.get(member.endpoint) === cacheKey) return;
  explanationKeys.set(member.endpoint, cacheKey);
  if (!cacheKey) return text.replaceChildren();
  const response = await fetch(`${BASE}why?endpoint=${encodeURIComponent(member.endpoint)}`).catch(() => null);
  if (!response?.ok) return explanationKeys.delete(member.endpoint);
  const [, verdict, evidence] = (await response.text()).match(/^([^]*?)(?:\n(?=To remove|\n)([^]*))?$/);
  details.children[1].textContent = evidence ?? "";
  text.textContent = verdict.replaceAll("\n", " ");
}
