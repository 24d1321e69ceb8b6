// The panel of the failure detector.

const PLOT_INTERVALS = 60, PHI_SHOWN_MAX = 99, GAPS_POLL_MS = 250, GAPS_STALE_MS = 3000;
let staleTimer;

// Time runs to the right, and ends now. A silence rises until the next heartbeat, so each gap is a triangle.
function createPlot(watch) {
  const gaps = [...watch.gaps, [watch.silence_seconds, watch.timeout_seconds]].reverse(), width = PLOT_INTERVALS * watch.interval_seconds;
  // The scale ignores the slack as long as the line fits, so that the line visibly moves.
  const regularTimeout = watch.timeout_seconds - watch.slack_seconds, longestGap = Math.max(...gaps.map(([gap]) => gap));
  const height = Math.max(2.5 * regularTimeout, Math.min(longestGap, 5 * regularTimeout), ...gaps.map(([, timeout]) => 1.15 * timeout));
  const plot = createSvgElement("svg", { viewBox: `${-width} ${-height} ${width} ${height}`, preserveAspectRatio: "none", "aria-hidden": true });
  const line = [];
  let end = 0;
  for (const [gap, timeout] of gaps) {
    plot.append(createSvgElement("polygon", { points: `${end - gap},0 ${end},${-gap} ${end},0`, class: gap > timeout ? "late" : "" }));
    line.push(`${end},${-timeout} ${end - gap},${-timeout}`);
    end -= gap;
  }
  plot.append(createSvgElement("polyline", { points: line.join(" ") }));
  return plot;
}

function createGapsRow(endpoint, watch) {
  const row = createElement("div"), text = createElement("div");
  row.append(createElement("b", displayName(endpoint), `count ${watch?.liveness ?? ""}`), watch ? createPlot(watch) : createSvgElement("svg", { "aria-hidden": true }), text);
  if (!watch) {
    text.append(createElement("span", "no data from a watcher", "soft"));
    return row;
  }
  const phi = watch.phi > PHI_SHOWN_MAX ? `> ${PHI_SHOWN_MAX}` : watch.phi.toFixed(1);
  const [silence, timeout, extended] = [watch.silence_seconds, watch.timeout_seconds, watch.extended_timeout_seconds].map((seconds) => `${seconds.toFixed(1)} s`);
  // The timeout is extended for a few rounds while the member or its watcher is slow. The line shows only what phi has learned.
  const note = extended !== timeout ? ` (slow: ${extended})` : watch.slack_seconds ? ", learned" : "";
  text.append(createElement("div", `phi ${phi}, silent ${watch.silence_seconds < 100 ? silence : formatDuration(watch.silence_seconds)}`, watch.silence_seconds > watch.timeout_seconds ? "warning" : ""),
    createElement("div", `timeout ${timeout}${note}`, "soft"));
  row.title = `Watched by ${displayName(watch.watcher)}`;
  return row;
}

function showGaps(watches) {
  // While a member changes watchers, two report it. The shorter silence is the current one.
  const byEndpoint = new Map(watches.sort((a, b) => b.silence_seconds - a.silence_seconds).map((watch) => [watch.endpoint, watch]));
  const endpoints = CONTROL ? Object.keys(nodes) : [...byEndpoint.keys()].sort(compareNames);
  $("detector").hidden = !watches.length && (!CONTROL || $("detector").hidden);
  $("gaps").replaceChildren(...endpoints.map((endpoint) => createGapsRow(endpoint, byEndpoint.get(endpoint))));
  // The picture of a node that has stopped sending must not pass for a current one.
  clearTimeout(staleTimer);
  if (watches.length) staleTimer = setTimeout(showGaps, GAPS_STALE_MS, []);
}

// The event stream of a local cluster comes from one node, but its picture combines all of them.
async function pollGaps() {
  const watches = document.hidden ? null : await fetch(`${BASE}gaps`).then((response) => response.json()).catch(() => null);
  setTimeout(pollGaps, watches ? GAPS_POLL_MS : 4 * GAPS_POLL_MS);
  if (watches) showGaps(watches);
}
