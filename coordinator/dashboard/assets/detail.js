// The dialog that describes one shard, executor or job, and offers `shardctl` commands to copy.

import { readAddress, writeAddress } from "./address.js";
import {
  formatCommand, formatCount, formatDuration, formatEventWord, formatInteger, formatNumber, formatPlacedWork, formatTime,
  formatUse, formatWork, humanize, unitFor,
} from "./format.js";
import { byId, el, setText } from "./dom.js";
import { renderJobStates } from "./jobs.js";
import { paths } from "./paths.js";
import { hasPools } from "./pools.js";

const TITLES = { shard: "Shard", executor: "Executor", job: "Job" };

export class Detail {
  #dialog = byId("detail");
  #api;
  #namespace;
  #placement;

  constructor(api, namespace, placement) {
    this.#api = api;
    this.#namespace = namespace;
    this.#placement = placement;
    byId("detail-close").addEventListener("click", () => this.#dialog.close());
    this.#dialog.addEventListener("click", (event) => {
      if (event.target === this.#dialog) this.#dialog.close();
    });
    this.#dialog.addEventListener("close", () => {
      if (!this.#dialog.open) writeAddress(namespace());
    });
  }

  /** Render an open dialog again. A link opens it before the placement has given its units. */
  refresh() {
    const { kind, name } = readAddress();
    if (this.#dialog.open) this.open(kind, name);
  }

  close() {
    this.#dialog.close();
  }

  /** Show the dialog. `kind` is "shard", "executor" or "job". */
  async open(kind, name) {
    if (!name) return;
    const namespace = this.#namespace();
    writeAddress(namespace, kind, name);
    const link = el("section", { id: "detail-link" }, el("h3", {}, "Link"), renderCopyable(location.href));
    setText(byId("detail-title"), `${TITLES[kind]} ${name}`);
    byId("detail-body").replaceChildren(el("p", { class: "quiet" }, "Loading…"));
    if (!this.#dialog.open) this.#dialog.showModal();
    try {
      const { body } = await this.#api.get(paths[kind](namespace, name));
      const placement = this.#placement();
      const pool = placement && hasPools(placement) ? body.pool : null;
      const render = { shard: renderShard, executor: renderExecutor, job: renderJob }[kind];
      const parts = render(body, { pool, placement, open: this.open.bind(this) });
      byId("detail-body").replaceChildren(...parts, ...renderCommands(kind, namespace, name, body.jobs), link);
    } catch (error) {
      byId("detail-body").replaceChildren(el("p", { role: "alert" }, error.message));
    }
  }
}

function renderFields(pairs) {
  const present = pairs.filter(([, value]) => value !== null && value !== undefined && value !== "");
  return el("dl", { class: "facts" },
    ...present.flatMap(([name, value]) => [el("dt", {}, name), el("dd", {}, String(value))]));
}

function renderJob({ shards, total }, { open }) {
  const part = total > shards.length ? `${formatInteger(shards.length)} of ` : "";
  return [el("p", {}, `${part}${formatCount(total, "shard")}, worst first.`), renderJobStates("shard", shards, open)];
}

function renderShard(shard, { pool, open }) {
  return [
    shard.why_here ? el("p", {}, `Why here: ${shard.why_here}.`) : null,
    shard.why_no_move ? el("p", {}, `Balancing: ${shard.why_no_move}.`) : null,
    renderFields([
      ["Owner", shard.executor ?? "none"],
      ["Host", shard.host],
      ["Pool", pool],
      ["State", humanize(shard.state)],
      ["Health", shard.health],
      ["Oldest job", shard.oldest_job_s ? formatDuration(shard.oldest_job_s) : null],
      ["Failures in a row", shard.failures || null],
      ["Last error", shard.last_error &&
        `${shard.last_error.error} (on ${shard.last_error.executor} at ${formatTime(new Date(shard.last_error.at))})`],
      ["Next owner", shard.next],
      ["Waiting for", shard.waiting && formatWork(shard.waiting)],
      ["Mean load", shard.load === null ? "not measured" : formatNumber(shard.load)],
      ["Memory", shard.memory && formatInteger(shard.memory)],
      ["Epoch", shard.epoch],
      ["Pinned to", shard.pinned],
      ["Parked", shard.parked],
      ["Cooldown left", shard.cooldown_left_s ? formatDuration(shard.cooldown_left_s) : null],
      ["Since", shard.since && formatTime(new Date(shard.since))],
      ["Previous owner", shard.previous],
    ]),
    shard.jobs ? el("section", {}, el("h3", {}, "Scheduled jobs"), renderJobStates("job", shard.jobs, open)) : null,
    shard.why_not_there?.length
      ? renderSection("Why not on other executors",
        shard.why_not_there.map((other) => `${other.executor}: ${other.why}`))
      : null,
    shard.history?.length
      ? renderSection("History", shard.history.map((event) =>
        `${formatTime(new Date(event.at))} ${formatEventWord(event.kind)}` +
        `${event.target ? ` → ${event.target}` : ""}${event.detail ? ` — ${event.detail}` : ""}`))
      : null,
  ].filter(Boolean);
}

function renderExecutor(executor, { pool, placement }) {
  const { format } = unitFor(placement !== null, placement?.high_mark);
  const process = executor.process ?? {};
  return [
    renderFields([
      ["Status", executor.status + (executor.leaving ? ", leaving" : "") + (executor.evicted ? ", evicted" : "") +
        (executor.cut_off ? `, cut off: ${executor.cordon?.reason ?? "it gets no shards"}` : "")],
      ["Health check", executor.health_error && `fails: ${executor.health_error}`],
      ["Problem", executor.problem],
      ["Host", executor.host],
      ["Zone", executor.zone],
      ["Pool", pool],
      ["Address", executor.address],
      ["Version", executor.version],
      ["Recent utilisation", executor.recent_utilisation == null ? null : format(executor.recent_utilisation)],
      ["Mean utilisation", executor.utilisation === null ? null : format(executor.utilisation)],
      ["Recent load", executor.recent_load == null ? null : formatNumber(executor.recent_load)],
      ["Mean load", executor.load === null ? "unknown"
        : executor.utilisation === null ? formatNumber(executor.load)
        : `${formatNumber(executor.load)} of ${formatNumber(executor.capacity)}`],
      ["Shards", formatCount(executor.shards, "shard") +
        (executor.failing ? `, ${executor.failing} failing` : "") +
        (executor.starting ? `, ${executor.starting} starting` : "") +
        (executor.releasing ? `, ${executor.releasing} being released` : "")],
      ["Shard ceiling", executor.max_shards && formatInteger(executor.max_shards)],
      ["Memory", executor.memory || executor.max_memory ? formatUse(executor.memory, executor.max_memory) : null],
      ["Heartbeat", executor.heartbeat_age_s === null ? null : `${formatDuration(executor.heartbeat_age_s)} ago`],
      ["CPU cores", process.cpu_cores === undefined ? null : formatNumber(process.cpu_cores)],
      ["Event loop lag", process.event_loop_lag_s == null ? null : formatDuration(process.event_loop_lag_s)],
      ["Backlog", process.backlog === undefined ? null : formatNumber(process.backlog)],
      ...(executor.traffic ? trafficFields(executor.traffic) : []),
      ["Joined", formatTime(new Date(executor.joined_at))],
      ["Restarts in 24 h", executor.restarts
        ? `${formatInteger(executor.restarts)}, the last at ${formatTime(new Date(executor.restarted_at))}` : null],
      ["Drain", executor.drain],
    ]),
    executor.waiting?.length ? renderSection("Waiting for", executor.waiting.map(formatPlacedWork)) : null,
  ].filter(Boolean);
}

function trafficFields(traffic) {
  const errors = Object.entries(traffic.errors).filter(([, count]) => count > 0);
  return [
    ["Cannot reach", traffic.cannot_reach.join(", ")],
    ["Unreachable from", traffic.unreachable_from.join(", ")],
    ["Requests", `${formatInteger(traffic.local)} local, ${formatInteger(traffic.forwarded)} forwarded`],
    ["Errors", errors.map(([cause, count]) => `${formatInteger(count)} ${humanize(cause)}`).join(", ") || "none"],
    ["Waited for shards", formatDuration(traffic.wait_s)],
    ["Keys in memory", formatInteger(traffic.keys)],
    ["Oldest unsaved change", traffic.unsaved_s ? formatDuration(traffic.unsaved_s) : "none"],
  ];
}

function renderSection(title, lines) {
  return el("section", {}, el("h3", {}, title), el("ul", {}, ...lines.map((line) => el("li", {}, line))));
}

function renderCommands(kind, namespace, name, jobs = []) {
  const runs = jobs.filter((job) => job.state && job.state !== "off" && job.state !== "parked")
    .map((job) => ["job run", [job.name, name], "--wait"]);
  const commands = {
    shard: [["shard inspect", [name]], ["shard drain", [name], "--reason TEXT"], ...runs],
    executor: [["executor show", [name]], ["executor drain", [name], "--reason TEXT", "--wait"]],
    job: [["job list", [name]]],
  };
  const lines = commands[kind].map((command) => formatCommand(namespace, ...command));
  return [el("section", {}, el("h3", {}, "Commands"), ...lines.map(renderCopyable))];
}

function renderCopyable(line) {
  const button = el("button", { type: "button", "aria-label": `Copy: ${line}` }, "Copy");
  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(line);
      setText(button, "Copied");
    } catch {
      setText(button, "Copy manually"); // the Clipboard API needs HTTPS or loopback
    }
    setTimeout(() => setText(button, "Copy"), 2000);
  });
  return el("div", { class: "command" }, el("code", {}, line), button);
}
