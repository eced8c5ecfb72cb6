// The dialog of one shard, executor or job. Like the page, it is drawn again from each reading.

import {
  executorCommands, jobCommands, moveTargets, renderCopyable, renderOffer, shardCommands, wakeCommands,
} from "./commands.js";
import { renderExecutor, renderJob, renderShard } from "./detail.js";
import { byId, el, link, patchChildren, setText } from "./dom.js";
import { formatCount } from "./format.js";
import { atOwners } from "./owners.js";
import { hasPools } from "./pools.js";
import { loadedKeys, nearKeys } from "./search.js";
import { findStaleness, findStalenessOfAbsence, showStatus } from "./status.js";
import { renderWake } from "./wakes.js";

const TITLES = { shard: "Shard", executor: "Executor", job: "Job", wake: "Sleeping key" };
const RENDERERS = { shard: renderShard, executor: renderExecutor, job: renderJob, wake: renderWake };

// A 422 says that nothing can have this name, so waiting would not help.
const saysAbsent = (error) => [404, 422].includes(error?.status);

// Without quotes, "acme " would look like "acme", which is another shard.
const formatName = (name) => (/^\s|\s\s|\s$/.test(name) ? `"${name}"` : name);

export class Dialog {
  #dialog = byId("detail");
  #api;
  #address;
  #readings;
  #open;
  #nowMs;
  #subject = null;
  #entered = { reason: "", target: "" };
  /** Where the first press of the latest click or double click was; null before any on this subject. */
  #press = null;

  /** `nowMs()` returns the time by the cluster's clock. */
  constructor(api, address, readings, open, nowMs) {
    [this.#api, this.#address, this.#readings, this.#open, this.#nowMs] = [api, address, readings, open, nowMs];
    byId("detail-close").addEventListener("click", () => this.#dialog.close());
    this.#dialog.addEventListener("mousedown", (event) => this.#onPress(event));
    this.#dialog.addEventListener("click", (event) => this.#onClick(event), { capture: true });
    this.#dialog.addEventListener("close", () => {
      if (this.#subject && !this.#dialog.open) address.selectSubject(null);
    });
    this.#dialog.addEventListener("input", ({ target: field }) => {
      this.#entered[field.name] = field.value.trim();
      this.draw();
    });
  }

  /** Show the dialog of `{kind, name}`, or none if it is null. */
  show(subject) {
    [this.#subject, this.#entered, this.#press] = [subject, { reason: "", target: "" }, null];
    byId("detail-body").replaceChildren();
    setText(byId("detail-title"), "–");
    if (!subject) this.#dialog.close();
    else if (!this.#dialog.open) this.#dialog.showModal();
    this.draw();
  }

  draw() {
    if (!this.#subject) return;
    const { body, error } = this.#readings.get(this.#subject.kind);
    setText(byId("detail-title"), `${TITLES[this.#kindOf(body)]} ${formatName(this.#subject.name)}`);
    patchChildren(byId("detail-body"), body ? this.#renderSubject(body) : this.#renderAbsence(error));
    this.showStatus();
  }

  // The dialog covers the page's status, so it has its own.
  showStatus() {
    if (!this.#subject) return;
    const { kind } = this.#subject;
    const { error } = this.#readings.get(kind);
    const staleness = saysAbsent(error) ? findStalenessOfAbsence(this.#readings, this.#api, error)
      : findStaleness(this.#readings, this.#api, [kind]);
    showStatus(byId("detail-status"), byId("detail-banner"), staleness ?? { level: "live", label: "Live" });
    byId("detail-body").classList.toggle("stale", staleness !== null);
  }

  // A key can fall asleep or wake while its dialog is open.
  #kindOf(body) {
    return body?.asleep_until ? "wake" : this.#subject.kind;
  }

  #onPress(event) {
    if (event.detail <= 1) this.#press = { isOutside: this.#isOutside(event) };
  }

  // Closing discards what was typed, so only a click that begins and ends outside does it. The rest
  // of the double click that opened the dialog hits whatever is now below the pointer, and is ignored.
  #onClick(event) {
    if (event.detail > 1 && !this.#press) event.stopPropagation();
    else if (this.#press?.isOutside && this.#isOutside(event)) this.#dialog.close();
  }

  // The dialog is also the target of events in its padding and on its scroll bar.
  #isOutside({ target, clientX: x, clientY: y }) {
    const { left, right, top, bottom } = this.#dialog.getBoundingClientRect();
    return target === this.#dialog && (x < left || x > right || y < top || y > bottom);
  }

  #renderSubject(body) {
    const reported = this.#readings.body("placement");
    const placement = reported && atOwners(reported);
    const drainList = this.#readings.body("drains") ?? { drains: [] };
    const pool = placement && hasPools(placement) ? body.pool : null;
    return [
      ...RENDERERS[this.#kindOf(body)](body, { pool, placement, drainList, open: this.#open, nowMs: this.#nowMs() }),
      this.#renderCommands(body, placement, drainList),
      el("section", { id: "detail-link" }, el("h3", {}, "Link"), renderCopyable(`${this.#api.url}/${this.#address.hash}`)),
    ];
  }

  #renderAbsence(error) {
    if (!saysAbsent(error)) return [];
    const message = el("p", { role: "alert" }, error.message);
    if (error.reason !== "shard_not_found") return [message];
    const keys = loadedKeys(this.#readings).union(new Set(error.sleepingKeys));
    const near = nearKeys(this.#subject.name, keys);
    return [message, el("section", { id: "detail-near" },
      el("h3", {}, near.length > 0 ? "Similar keys" : "No similar key"),
      el("ul", {}, ...near.map((key) => el("li", { "data-key": key }, link("shard", this.#open, key)))),
      el("p", { class: "quiet" }, `Among the ${formatCount(keys.size, "key")} that this page has loaded.`))];
  }

  #renderCommands(body, placement, { drains, has_hidden_namespaces: hasHidden }) {
    const [kind, { name }] = [this.#kindOf(body), this.#subject];
    const targets = kind === "shard" ? moveTargets(body, placement) : [];
    const mayMove = targets.length > 0;
    // An executor that can no longer take the shard leaves the list, and so the command.
    if (!targets.some((one) => one.executor === this.#entered.target)) this.#entered.target = "";
    const context = {
      endpoint: this.#api.endpoint, namespace: this.#address.namespace, seesAll: hasHidden === false, mayMove, ...this.#entered,
    };
    const offers = {
      shard: () => shardCommands(body, context),
      executor: () => executorCommands(body, drains, context, placement?.executors),
      job: () => jobCommands(name, context),
      wake: () => wakeCommands(name, context),
    }[kind]();
    return el("section", { id: "detail-commands" }, el("h3", {}, "Commands"),
      el("div", { class: "fields" }, kind === "job" ? null : renderReasonField(), mayMove ? renderTargetField(targets) : null),
      ...offers.map(renderOffer),
      el("p", { class: "quiet" }, "The commands use your shell's token and CA file. For those of a profile, begin with ",
        el("code", {}, "shardctl --profile NAME"), "."));
  }
}

function renderReasonField() {
  return el("label", { class: "choice", "data-key": "reason" }, "Reason",
    el("input", { id: "detail-reason", name: "reason", autocomplete: "off", maxlength: 1024, placeholder: "for the event log" }));
}

function renderTargetField(targets) {
  const options = targets.map(({ executor, host }) =>
    el("option", { value: executor, "data-key": executor }, host ? `${executor} on ${host}` : executor));
  return el("label", { class: "choice", "data-key": "target" }, "Move to",
    el("select", { id: "detail-target", name: "target" }, el("option", { value: "" }, "choose an executor"), ...options));
}
