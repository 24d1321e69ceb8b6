// The panel of leaders and jobs.

const HEALTHY_OUTCOMES = ["scheduled", "running", "succeeded"];
const listLedRoles = (member) => jobs.filter((job) => job.leader === member.endpoint).map((job) => job.role);

function showJobs(update) {
  const [before, after] = [jobs, update].map((list) => JSON.stringify(list.map((job) => [job.role, job.leader])));
  jobs = update;
  drawJobs();
  if (before !== after) drawMembers();
}

function drawJobs() {
  $("leaders").hidden = !jobs.length;
  render($("leader-rows"), jobs.map((job) => {
    const leader = job.leader ? createElement("b", displayName(job.leader)) : createElement("span", "no leader", "warning");
    const row = createElement("tr", [job.role, leader, String(job.token ?? "")].map((cell) => createElement("td", cell)));
    const runs = createElement("tr", Object.assign(createElement("td", describeRuns(job)), { colSpan: 3 }), "runs small soft");
    runs.hidden = !job.outcome;
    return [withKey(job.role, row), withKey(job.role, runs)];
  }));
}

function describeRuns(job) {
  const outcome = job.outcome.replace("_", " ") + (job.attempt > 1 ? ` (attempt ${job.attempt})` : "");
  const parts = job.started_at ? ["last run ", createTime(job.started_at), " "] : [];
  parts.push(createElement("span", outcome, HEALTHY_OUTCOMES.includes(job.outcome) ? "" : "warning"));
  if (job.next_run_at) parts.push(" · next run ", createTime(job.next_run_at));
  // Every job is overdue for a moment while its attempt is being recorded.
  if (job.overdue_seconds >= 1) parts.push(" · ", createElement("span", `overdue by ${formatDuration(job.overdue_seconds)}`, "warning"));
  return parts;
}
