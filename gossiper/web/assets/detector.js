// The panel of the failure detector.

const PLOT_INTERVALS = 60, PHI_SHOWN_MAX = 99, GAPS_POLL_MS = 250, GAPS_TIMEOUT_MS = 3000;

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
  const row = withKey(endpoint, createElement("div")), text = createElement("div");
  // A local cluster shows the readings of all watchers. Otherwise the heading names the only one.
  const watcher = CONTROL && createElement("div", watch ? `by ${displayName(watch.watcher)}` : "\u00a0", "watcher soft");
  row.append(createElement("div", [createElement("b", displayName(endpoint), `count ${watch?.liveness ?? ""}`), watcher]), watch ? createPlot(watch) : createSvgElement("svg", { "aria-hidden": true }), text);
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
  return row;
}

function showGaps(watches) {
  // While a member changes watchers, two report it. The shorter silence is the current one.
  const byEndpoint = new Map(watches.sort((a, b) => b.silence_seconds - a.silence_seconds).map((watch) => [watch.endpoint, watch]));
  const endpoints = CONTROL ? Object.keys(nodes).filter((endpoint) => !departures[endpoint]) : [...byEndpoint.keys()].sort(compareNames);
  $("detector").hidden = !watches.length && (!CONTROL || $("detector").hidden);
  render($("gaps"), endpoints.map((endpoint) => createGapsRow(endpoint, byEndpoint.get(endpoint))));
}

// The event stream of a local cluster comes from one node, but its picture combines all of them.
async function pollGaps() {
  $("detector-source").className = "small soft";
  render($("detector-source"), "view of each node's watcher");
  for (;;) {
    const watches = document.hidden ? null
      : await fetch(`${BASE}gaps`, { signal: AbortSignal.timeout(GAPS_TIMEOUT_MS) }).then((response) => response.json()).catch(() => null);
    showGaps(watches ?? []);
    await new Promise((resolve) => setTimeout(resolve, watches ? GAPS_POLL_MS : 4 * GAPS_POLL_MS));
  }
}
