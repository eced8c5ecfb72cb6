// The table of scheduled jobs, which is hidden if there are none, and the dialog's tables of jobs.

import { blankRow, byId, el, link, renderList, setText, setVisible } from "./dom.js";
import { formatDuration, formatInteger, formatTime } from "./format.js";

const NEVER = "9999-"; // begins the next run of a job that has no schedule

export function showJobs(jobs, open) {
  setVisible(byId("jobs-card"), jobs.length > 0);
  renderList(byId("jobs"), jobs, () => createRow(open), updateRow, (job) => job.name);
}

function createRow(open) {
  const row = blankRow("name", "", "number", "number", "number", "number", "why");
  const createNote = () => el("div", {}, link("shard", open), el("span"));
  row.firstChild.append(link("job", open));
  row.lastChild.append(createNote(), createNote(), createNote());
  return row;
}

function updateRow(row, job) {
  const [name, schedule, shards, running, late, failing, notes] = row.cells;
  setText(name.firstChild, job.name);
  setText(schedule, job.schedule ?? "unknown");
  setText(shards, formatInteger(job.shards));
  setText(running, formatInteger(job.running));
  setText(late, formatInteger(job.late));
  setText(failing, formatInteger(job.failing));
  late.classList.toggle("bad", job.late > 0);
  failing.classList.toggle("bad", job.failing > 0);
  showNote(notes.firstChild, job.longest_run, (run) => ` has run for ${formatDuration(run.running_s)}`);
  showNote(notes.children[1], job.longest_wait, (wait) => ` is ${formatDuration(wait.late_s)} late`);
  showNote(notes.lastChild, job.last_failure, (failure) => ` failed: ${failure.last_error}`);
}

function showNote(note, shard, describe) {
  setVisible(note, Boolean(shard));
  setText(note.firstChild, shard?.key ?? "");
  setText(note.lastChild, shard ? describe(shard) : "");
}

/** A table of one shard's jobs, or of one job's shards. `kind` says what each row links to. */
export function renderJobStates(kind, items, open, nowMs) {
  const titles = [kind === "job" ? "Job" : "Shard", "State", "Last run", "Next run", "Error"];
  const body = el("tbody", { id: "job-states" });
  const table = el("table", {},
    el("thead", {}, el("tr", {}, ...titles.map((title) => el("th", { scope: "col" }, title)))), body);
  renderList(body, items, () => blankRow("name", "", "", "", "why"), (row, item) => {
    const [name, state, last, next, error] = row.cells;
    row.dataset.key = kind === "job" ? item.name : item.key;
    name.append(link(kind, open, row.dataset.key));
    state.append(...describeState(item).map((line) => el("div", {}, line)));
    state.classList.toggle("bad", item.state === "failing" || item.state === "late");
    setText(last, item.last_run ? formatTime(new Date(item.last_run)) : "–");
    setText(next, describeNextRun(item, nowMs));
    const isCurrent = !item.state || item.state === "failing";
    setText(error, isCurrent ? item.last_error ?? "" : "");
  });
  return el("div", { class: "scroll tall", tabindex: 0, role: "region", "aria-label": "Scheduled runs" }, table);
}

// A due time can pass between two readings. The state says for how long a late run has waited.
function describeNextRun({ next_run: next }, nowMs) {
  if (next.startsWith(NEVER)) return "–";
  return Date.parse(next) <= nowMs ? "due now" : formatTime(new Date(next));
}

function describeState({ state, running_s: runningS, late_s: lateS }) {
  const lines = [];
  if (state === "late") lines.push(`${formatDuration(lateS)} late`);
  else if (state !== "running") lines.push(state ?? "unknown");
  if (typeof runningS === "number") lines.push(`running for ${formatDuration(runningS)}`);
  return lines;
}
