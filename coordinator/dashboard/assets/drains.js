// The list of drains, and what a drained host or zone still runs in other namespaces.

import { adaptCommands, endCommands, renderOffer } from "./commands.js";
import { byId, el, patchChildren, renderList, setText, setTextWithCode, setVisible, setWidth } from "./dom.js";
import { formatCount, formatInteger, formatPlacedWork, formatTime, humanize } from "./format.js";

const RESULTS = { lost: "state may be lost", failing: "shards fail" };

/** `body` is null until the drains arrive. `context` has the endpoint and the namespace for commands. */
export function showDrains(body, placement, context) {
  setVisible(byId("drains-none"), body?.drains.length === 0);
  renderList(byId("drains"), body?.drains ?? [], createItem, (item, drain) => {
    const [head, bar, progress, elsewhere, warnings, reason, commands] = item.children;
    const others = describeElsewhere(body, drain.target);
    setText(head.firstChild, drain.target.replace("/", " "));
    // A drain also waits for a later heartbeat from the owner of a shard that the tiles count as running.
    const starting = Math.min(drain.shards_starting, placement?.starting ?? Infinity);
    showState(head.lastChild, drain, starting, others !== "");
    const total = drain.shards_moved + drain.shards_left;
    setWidth(bar.firstChild, total === 0 ? 1 : drain.shards_moved / total);
    setText(progress, describeProgress(drain, starting));
    setText(elsewhere, others);
    setVisible(elsewhere, others !== "");
    setTextWithCode(warnings, adaptCommands(drain.warnings.join(" · "), context.endpoint));
    setVisible(warnings, drain.warnings.length > 0);
    setText(reason, describeOrder(drain));
    patchChildren(commands, endCommands("drain", drain.target, { ...context, seesAll: !body.has_hidden_namespaces }).map(renderOffer));
  }, (drain) => drain.id);
}

/** Why a drain's target may not be empty although its drain here is done, or "" if nothing suggests that. */
export function describeElsewhere({ elsewhere = [], has_hidden_namespaces: hasHidden }, target) {
  const [kind] = target.split("/");
  if (kind === "executor") return "";
  const use = elsewhere.find((one) => one.target === target);
  const hidden = hasHidden && `Your token may not see all namespaces, so this ${kind} may run shards that are not shown.`;
  return [use && describeUse(kind, use), hidden].filter(Boolean).join(" ");
}

function describeUse(kind, { namespaces, namespace_count: count }) {
  const parts = namespaces.map(({ namespace, shards, is_draining: isDraining }) =>
    `${namespace} (${formatCount(shards, "shard")}, ${isDraining ? "draining" : "not drained"})`);
  if (count > parts.length) parts.push(`${formatInteger(count - parts.length)} more`);
  return `This ${kind} is still in use in ${formatCount(count, "other namespace")}: ${parts.join(", ")}.`;
}

function createItem() {
  const bar = el("span", { class: "bar wide", "aria-hidden": "true" }, el("span"));
  return el("li", {}, el("div", { class: "row" }, el("strong"), el("span", { class: "badge" })),
    bar, el("p"), el("p", { class: "elsewhere" }), el("p"), el("p", { class: "quiet" }), el("div"));
}

function showState(badge, drain, starting, mayRunElsewhere) {
  const isPartial = drain.state === "drained" && mayRunElsewhere;
  const result = { ...RESULTS, starting: starting > 0 ? "shards are starting" : "awaiting confirmation" }[drain.result];
  setText(badge, [isPartial ? "drained in this namespace" : drain.state, result].filter(Boolean).join(", "));
  const level = isPartial ? "partial" : drain.state;
  badge.className = `badge ${result ? drain.result : level}`;
}

function describeProgress(drain, starting) {
  const counts = [
    [starting, "starting"],
    [drain.shards_starting - starting, "not yet confirmed by the new owner"],
    [drain.shards_failing, "failing or without a responsive owner"],
    [drain.shards_lost, "may have lost state"],
  ].filter(([count]) => count).map(([count, what]) => `, ${formatInteger(count)} ${what}`).join("");
  const blocked = drain.blocked.length
    ? ` · blocked: ${drain.blocked.slice(0, 5).map((shard) => `${shard.key} (${humanize(shard.reason)})`).join(", ")}`
    : "";
  const waiting = drain.waiting?.length
    ? ` · waiting for ${drain.waiting.slice(0, 3).map(formatPlacedWork).join("; ")}`
    : "";
  return `${formatCount(drain.shards_left, "shard")} left, ${formatInteger(drain.shards_moved)} moved${counts}${blocked}${waiting}`;
}

function describeOrder(drain) {
  return `since ${formatTime(new Date(drain.since))} by ${drain.by || "unknown"}` +
    `${drain.finished_at ? `, done at ${formatTime(new Date(drain.finished_at))}` : ""}` +
    `${drain.until ? `, expires at ${formatTime(new Date(drain.until))}` : ""}` +
    `${drain.reason ? ` — ${drain.reason}` : ""}`;
}
