// The panel of partitions.

// `kinds` has one character per partition: c (owned and filled), i (incoming), o (outgoing), l (lost) or a period.
const countKind = (kinds, kind) => kinds.split(kind).length - 1;

function createStrip(kinds, className) {
  const strip = createSvgElement("svg", { viewBox: `0 0 ${kinds.length} 1`, preserveAspectRatio: "none", "aria-hidden": true, class: className });
  for (const run of kinds.matchAll(/([ciol])\1*/g)) strip.append(createSvgElement("rect", { x: run.index, width: run[0].length, height: 1, class: run[1] }));
  return strip;
}

function drawRing() {
  $("ring").hidden = !ring;
  if (!ring) return;
  const holders = ring.members.sort(compareMembers), name = displayName(observer);
  const [incoming, outgoing] = ["i", "o"].map((kind) => holders.reduce((sum, holder) => sum + countKind(holder.partitions, kind), 0));
  const progress = !ring.created ? "No partitions exist yet." : incoming + outgoing ? `Handoff: ${incoming} partition copies to fill, ${outgoing} to drop.` : "Every partition is on its owners.";
  const adoptedCount = holders.filter((holder) => holder.replication_factor === ring.replication_factor).length;
  const factor = adoptedCount < holders.length ? `Changing the replication factor to ${ring.replication_factor}: adopted by ${adoptedCount} of ${holders.length} members.` : `Replication factor ${ring.replication_factor}.`;
  const isStreaming = !ring.blocker && incoming + outgoing > 0 && ring.rows_per_second > 0;
  const remaining = ring.remaining_seconds === null ? "" : `, about ${formatDuration(Math.ceil(ring.remaining_seconds))} left`;
  const speed = isStreaming ? ` ${name} is streaming ${Math.ceil(ring.rows_per_second).toLocaleString("en")} rows/s${remaining}.` : "";
  render($("ring-summary"), phrase`${factor} ${progress} ${name} has sent or received ${formatCount(ring.rows_streamed, "row")} in handoffs and repairs, and dropped ${ring.rows_dropped.toLocaleString("en")}.`, speed);
  $("ring-warning").hidden = !ring.blocker;
  render($("ring-warning"), phrase`Blocked on ${name}: ${nameNodes(ring.blocker ?? "")}`);
  const cells = holders.flatMap((holder) => {
    const kinds = holder.partitions, [arriving, leaving] = [countKind(kinds, "i"), countKind(kinds, "o")], owned = countKind(kinds, "c") + arriving;
    const details = [!holder.alive && "down", holder.state !== "normal" && holder.state, `owns ${owned} (${Math.round(100 * owned / kinds.length)}%)`, arriving && `${arriving} in`, leaving && `${leaving} out`];
    const liveness = holder.alive ? "alive" : "down", isLagging = holder.needs_repair;
    return [
      createElement("span", [displayName(holder.endpoint), createElement("span", phrase` ${holder.rack}`, "soft")], `count ${liveness}`),
      createStrip(kinds, isLagging ? "lagging" : liveness),
      createElement("span", [details.filter(Boolean).join(", "), isLagging && createElement("div", "may have missed writes", "warning")], "detail"),
    ].map((cell) => withKey(holder.endpoint, cell));
  });
  const unavailable = ring.created ? ring.unavailable ?? [] : [];
  for (const [title, partitions, detail] of [["Lost", ring.lost, "without any replica"], ["No quorum", unavailable, "where requests fail"]]) {
    if (!partitions.length) continue;
    const kinds = [...holders[0].partitions].map((_, partition) => partitions.includes(partition) ? "l" : ".").join("");
    cells.push([createElement("span", title, "warning"), createStrip(kinds, ""), createElement("span", `${partitions.length} ${detail}`, "detail warning")].map((cell) => withKey(title, cell)));
  }
  render($("holders"), cells);
}
