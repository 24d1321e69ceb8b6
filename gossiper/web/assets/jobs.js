// The panel of leaders and jobs.

const HEALTHY_OUTCOMES = ["scheduled", "running", "succeeded"];

function showJobs(update) {
  jobs = update;
  $("leaders").hidden = !jobs.length;
  const body = $("leader-rows"), key = JSON.stringify(jobs.map((job) => [job.role, job.leader, job.token]));
  if (body.dataset.key !== key) {  // Rebuilding the table would clear a selected token.
    body.dataset.key = key;
    body.replaceChildren(...jobs.flatMap(({ role, leader, token }) => {
      const row = createElement("tr"), name = createElement("td"), runs = createElement("tr", "", "runs small soft");
      name.append(leader ? createElement("b", displayName(leader)) : createElement("span", "no leader", "warning"));
      row.append(createElement("td", role), name, createElement("td", token ?? ""));
      runs.insertCell().colSpan = 3;
      return [row, runs];
    }));
    drawMembers();
  }
  body.querySelectorAll(".runs").forEach((row, index) => {
    row.hidden = !jobs[index].outcome;
    row.cells[0].replaceChildren(...describeRuns(jobs[index]));
  });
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
