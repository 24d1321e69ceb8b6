// The panel of repairs.

function describeRepair(repair, now) {
  const kind = repair.mode === "preview" ? "preview" : "repair", title = createElement("p");
  if (repair.ended_at === null) title.append(createElement("b", `A ${kind} is running.`));
  else title.append(`Last ${kind}, by ${repair.coordinator}: `, createElement("b", repair.state, repair.state === "completed" ? "" : "warning"), `, ${formatDuration(now - repair.ended_at)} ago.`);
  // A repair that ended early has not counted all rows. nodetool applies the same rule.
  const isIncomplete = repair.ended_at !== null && repair.state !== "completed";
  const formatRows = (count) => !isIncomplete ? formatCount(count, "row") : count ? `at least ${formatCount(count, "row")}` : "an unknown number of rows";
  const totals = createElement("p", `${formatRows(repair.rows_differing).replace(/^a/, "A")} differed (${formatBytes(repair.find_bytes)} to compare), ${formatRows(repair.rows_moved)} streamed (${formatBytes(repair.move_bytes)}).`);
  if (repair.ended_at !== null) return [title, totals];
  return [title, Object.assign(createElement("progress"), { value: repair.progress, ariaLabel: "Repair progress" }), totals];
}

function describeCoverage(ranges, now) {
  const unrepairedCount = ranges.filter((range) => range.repaired_at === null).length;
  if (unrepairedCount) return `No complete repair is known for ${unrepairedCount} of this node's ${formatCount(ranges.length, "range")}.`;
  const age = formatDuration(now - Math.min(...ranges.map((range) => range.repaired_at)));
  return ranges.length === 1 ? `This node's range was repaired ${age} ago.` : `All ${ranges.length} ranges of this node were repaired, the oldest ${age} ago.`;
}

// A node knows only its own schedule.
function describeSchedule(ranges, now) {
  const scheduled = ranges.filter((range) => range.due_at !== null);
  if (!scheduled.length) return "This node has no repair scheduled.";
  const waiting = scheduled.filter((range) => range.waits_for.length), sentences = [];
  const dueAt = Math.min(...scheduled.filter((range) => !range.waits_for.length).map((range) => range.due_at));
  if (waiting.length < scheduled.length) sentences.push(`Next repair by this node: ${dueAt <= now ? "now" : `in ${formatDuration(dueAt - now)}`}.`);
  const downReplicas = [...new Set(waiting.flatMap((range) => range.waits_for))].map(displayName).sort(compareNames);
  if (waiting.length) sentences.push(`The repair of ${formatCount(waiting.length, "range")} is waiting for ${downReplicas.join(", ")}.`);
  return sentences.join(" ");
}

function showRepairs() {
  $("repair").hidden = !repairs;
  if (!repairs) return;
  const now = Date.now() / 1000, { ranges } = repairs, stalledCount = ranges.filter((range) => range.stalled).length;
  $("running").replaceChildren(...repairs.repairs.flatMap((repair) => describeRepair(repair, now)));
  $("ranges").replaceChildren(createElement("p", describeSchedule(ranges, now)));
  if (ranges.length) $("ranges").prepend(createElement("p", describeCoverage(ranges, now)));
  if (stalledCount) $("ranges").append(createElement("p", `The repair of ${formatCount(stalledCount, "range")} has stalled.`, "warning"));
}
setInterval(showRepairs, 5000);
