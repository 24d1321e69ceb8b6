// The panel of repairs.

// The counts of a repair say nothing about the partitions that it has skipped, as a node does when it catches up.
function describeScope(repair) {
  const count = Math.ceil(repair.token_ratio * PARTITION_COUNT);
  return repair.token_ratio < 1 ? ` of ${count < PARTITION_COUNT ? `${count} of ${PARTITION_COUNT} partitions` : "some tokens"}` : "";
}

function describeRepair(repair) {
  const kind = repair.mode === "preview" ? "preview" : "repair", isRunning = repair.ended_at === null, coordinator = displayName(repair.coordinator);
  const title = isRunning ? createElement("b", phrase`A ${kind}${describeScope(repair)} by ${coordinator} is running.`)
    : phrase`Last ${kind}${describeScope(repair)}, by ${coordinator}: ${createElement("b", repair.state, repair.state === "completed" ? "" : "warning")}, ${formatDuration(now - repair.ended_at)} ago.`;
  // A repair that ended early has not counted all rows. nodetool applies the same rule.
  const isIncomplete = !isRunning && repair.state !== "completed";
  const formatRows = (count) => !isIncomplete ? formatCount(count, "row") : count ? `at least ${formatCount(count, "row")}` : "an unknown number of rows";
  const totals = phrase`${formatRows(repair.rows_differing).replace(/^a/, "A")} differed (${formatBytes(repair.find_bytes)} to compare), ${formatRows(repair.rows_moved)} streamed (${formatBytes(repair.move_bytes)}).`;
  const progress = isRunning && Object.assign(createElement("progress"), { value: repair.progress, ariaLabel: "Repair progress" });
  const restriction = repair.restricted && kind === "repair" && " It does not count as a repair of all replicas.";
  return [createElement("p", [title, restriction]), progress, createElement("p", totals)];
}

function describeCoverage(ranges) {
  const unrepairedCount = ranges.filter((range) => range.repaired_at === null).length, name = displayName(observer);
  if (unrepairedCount) return `No complete repair is known for ${unrepairedCount} of the ${formatCount(ranges.length, "range")} of ${name}.`;
  const age = formatDuration(now - Math.min(...ranges.map((range) => range.repaired_at)));
  return ranges.length === 1 ? `The range of ${name} was repaired ${age} ago.` : `All ${ranges.length} ranges of ${name} were repaired, the oldest ${age} ago.`;
}

// A node knows only its own schedule.
function describeSchedule(ranges) {
  if (repairs?.is_paused) return "An operator has paused the automatic repairs.";
  const scheduled = ranges.filter((range) => range.due_at !== null), name = displayName(observer);
  if (!scheduled.length) return `${name} has no repair scheduled.`;
  const waiting = scheduled.filter((range) => range.waits_for.length), sentences = [];
  const dueAt = Math.min(...scheduled.filter((range) => !range.waits_for.length).map((range) => range.due_at));
  if (waiting.length < scheduled.length) sentences.push(`Next repair by ${name}: ${dueAt <= now ? "now" : `in ${formatDuration(dueAt - now)}`}.`);
  if (waiting.length) sentences.push(`The repair of ${formatCount(waiting.length, "range")} is waiting for ${formatNames(waiting.flatMap((range) => range.waits_for))}.`);
  return sentences.join(" ");
}

function drawRepairs() {
  $("repair").hidden = !repairs && !CONTROL;
  const lagging = (ring?.members ?? []).filter((holder) => holder.needs_repair).map((holder) => holder.endpoint), ranges = repairs?.ranges ?? [];
  render($("lagging"), lagging.length > 0 && `${formatNames(lagging)} may have missed writes, and ${lagging.length > 1 ? "need" : "needs"} a repair.`);
  // The failure of the button's repair is obsolete once a later repair is known.
  const failure = controls.repair_failure, isObsolete = failure && repairs?.repairs.some((repair) => (repair.ended_at ?? 0) > failure.time);
  render($("repair-error"), failure && !isObsolete && [createTime(failure.time), " ", nameNodes(failure.message)]);
  render($("running"), repairs?.repairs.map(describeRepair));
  const stalledCount = ranges.filter((range) => range.stalled).length, silent = ranges.flatMap((range) => range.not_asked ?? []);
  render($("ranges"), !repairs ? createElement("p", "No data about repairs is available.") : [
    createElement("p", ranges.length > 0 && describeCoverage(ranges)),
    createElement("p", [describeSchedule(ranges), silent.length > 0 && ` Repairs by ${formatNames(silent)} may be missing.`]),
    stalledCount > 0 && createElement("p", `The repair of ${formatCount(stalledCount, "range")} has stalled.`, "warning"),
  ]);
}
