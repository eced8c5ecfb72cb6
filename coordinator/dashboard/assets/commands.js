// The `shardctl` commands that the page offers. Each names the cluster, and has no placeholder that
// would run: a value that the reader has not entered is left out, so `shardctl` refuses the command.

import { el, setText } from "./dom.js";

/** Quote text as a single shell argument. */
function quote(text) {
  return /^[\w.:@%+/-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

/** The beginning of every command. */
export const shardctl = (endpoint) => `shardctl --endpoints ${quote(endpoint)}`;

// In the API's commands, a word in capitals stands for a value that the reader must supply. A name
// that looks like one is quoted.
const QUOTED_OR_PLACEHOLDER = /'[^']*'|"[^"]*"|(?<= )[A-Z]+(?= |$)/g;
const markPlaceholder = (word) => (/^['"]/.test(word) ? word : `<${word === "TEXT" ? "why" : word.toLowerCase()}>`);

/** Adapt the commands between backticks in a message of the API. A shell refuses a placeholder such as `<why>`. */
export function adaptCommands(text, endpoint) {
  return text.replace(/`shardctl( [^`]*)`/g,
    (_, rest) => `\`${shardctl(endpoint)}${rest.replace(QUOTED_OR_PLACEHOLDER, markPlaceholder)}\``);
}

// `options` maps each flag to its value, or to true. A name that begins with "-" is read as an
// option, unless it follows "--".
function formatCommand({ endpoint, namespace }, command, names, options = {}) {
  const flags = Object.entries(options).filter(([, value]) => value)
    .map(([flag, value]) => (value === true ? `--${flag}` : `--${flag} ${quote(value)}`));
  const quoted = names.map(quote);
  const rest = names.some((name) => name.startsWith("-")) ? [...flags, "--", ...quoted] : [...quoted, ...flags];
  const scope = options["all-namespaces"] ? [] : ["-n", quote(namespace)];
  return [shardctl(endpoint), ...scope, command, ...rest].join(" ");
}

// Each function below returns offers: `{id, effect, line, missing}`. `missing` says what the reader
// must still enter. `context` has the endpoint, the namespace, and the `reason` and `target` entered.
// Its `seesAll` says that the token has no limit on namespaces, which `--all-namespaces` requires.

const missingReason = ({ reason }) => (reason ? "" : "Enter a reason first.");

export function shardCommands(shard, context) {
  const { reason, target, mayMove } = context;
  const line = (verb, options) => formatCommand(context, `shard ${verb}`, [shard.key], options);
  const isParked = shard.parked !== null;
  const jobs = (shard.jobs ?? []).filter((job) => job.state && job.state !== "off" && job.state !== "parked");
  const hasFailingTask = shard.health === "failing" && !jobs.some((job) => job.state === "failing"); // a job has its own command
  return [
    { id: "inspect", effect: "Show this shard. Changes nothing.", line: line("inspect") },
    (isParked || hasFailingTask) && {
      id: "undrain", line: line("undrain", { reason }),
      effect: shard.health === "failing" ? "Retry it at once." : "Let this parked shard run again.",
    },
    shard.pinned && { id: "unpin", effect: "Remove its pin, so that it can move.", line: line("unpin", { reason }) },
    mayMove && {
      id: "move", effect: "Move it. It stops here, and starts on the other executor.",
      line: line("move", { to: target, reason, wait: true }), missing: target ? "" : "Choose an executor first.",
    },
    !isParked && !shard.retiring && {
      id: "drain", effect: "Stop it. It then stays parked, and runs nowhere until you undrain it.", isHarmful: true,
      line: line("drain", { reason }), missing: missingReason(context),
    },
    ...jobs.map(({ name }) => ({
      id: `run ${name}`, effect: `Run its job ${name} once, now.`,
      line: formatCommand(context, "job run", [name, shard.key], { wait: true }),
    })),
  ].filter(Boolean);
}

export function wakeCommands(key, context) {
  const line = (verb, options) => formatCommand(context, `shard ${verb}`, [key], options);
  return [
    { id: "inspect", effect: "Show this key. Changes nothing.", line: line("inspect") },
    { id: "declare", effect: "Start it now, as a declared shard. It then no longer times out or sleeps.", line: line("declare") },
    {
      id: "drain", effect: "Park it. It then does not wake until you undrain it.", isHarmful: true,
      line: line("drain", { reason: context.reason }), missing: missingReason(context),
    },
    { id: "delete", effect: "Cancel its wake. Its work is then not done until a caller starts it.", isHarmful: true, line: line("delete") },
  ];
}

/** The executors to which an operator can move the shard now. `placement` counts shards at their owners, and may be null. */
export function moveTargets(shard, placement) {
  if (!placement || shard.state !== "owned" || shard.pinned || placement.skipped === "recovering") return [];
  const servesAny = placement.pools.some(({ pool, may_run_outside: mayRunOutside }) => pool === shard.pool && mayRunOutside);
  const hasRoom = (one) => one.shards + (one.incoming ?? 0) < (one.max_shards ?? Infinity) &&
    one.memory + (shard.memory ?? 0) <= (one.max_memory ?? Infinity);
  return placement.executors.filter((one) =>
    one.may_receive && one.executor !== shard.executor && (servesAny || one.pool === shard.pool) && hasRoom(one));
}

/** `drains` are the namespace's drains, and `fleet` its executors. */
export function executorCommands({ executor: name, host, zone, cordon }, drains, context, fleet = []) {
  const targets = [`executor/${name}`, `host/${host}`, `zone/${zone}`];
  const drained = targets.filter((target) => drains.some((drain) => drain.target === target));
  // A drain is refused if no other executor can take the shards.
  const mayDrain = (isCovered) =>
    !fleet.some((one) => isCovered(one) && one.shards > 0) || fleet.some((one) => !isCovered(one) && one.may_receive);
  const mayDrainHost = host && (drained.includes(targets[1]) || mayDrain((one) => one.host === host));
  const offerDrain = (id, effect, names, options) => ({
    id, effect, missing: missingReason(context),
    line: formatCommand(context, "executor drain", names, { ...options, reason: context.reason, wait: true }),
  });
  return [
    { id: "show", effect: "Show this executor. Changes nothing.", line: formatCommand(context, "executor show", [name]) },
    {
      id: "shards", effect: "List its shards, heaviest first. Changes nothing.",
      line: formatCommand(context, "shard list", [], { executor: name, sort: "load" }),
    },
    ...drained.flatMap((target) => endCommands("drain", target, context)),
    ...cordon ? endCommands("cordon", cordon.target, context) : [],
    !drained.includes(targets[0]) && mayDrain((one) => one.executor === name) &&
      offerDrain("drain", "Drain this executor. Its shards move to others, which may be on the same host.", [name]),
    mayDrainHost && !drained.includes(targets[1]) &&
      offerDrain("drain host", `Drain host ${host} in this namespace. Its shards move to other hosts.`, [], { host }),
    mayDrainHost && context.seesAll && offerDrain("drain host everywhere", `Drain host ${host} in all namespaces, to prepare a reboot.`,
      [], { host, "all-namespaces": true }),
  ].filter(Boolean);
}

/** The commands that end a "drain" or a "cordon" of a target such as `host/h1`. */
export function endCommands(action, target, context) {
  const [, kind, name] = target.match(/^(\w+)\/(.*)$/s);
  const offer = (where, options) => ({
    id: `un${action} ${kind}${where}`,
    effect: `End the ${action} of ${kind} ${name}${where}. It gets shards again, unless another drain or cordon covers it.`,
    line: formatCommand(context, `executor un${action}`, kind === "executor" ? [name] : [], { ...options, reason: context.reason }),
  });
  if (kind !== "host") return [offer("", kind === "zone" ? { zone: name } : {})];
  const here = offer(" in this namespace", { host: name });
  // Only a drain can be ordered for all namespaces.
  return action === "drain" && context.seesAll ? [here, offer(" in all namespaces", { host: name, "all-namespaces": true })] : [here];
}

export function jobCommands(name, context) {
  return [{ id: "list", effect: "List this job's shards. Changes nothing.", line: formatCommand(context, "job list", [name]) }];
}

export function renderOffer({ id, effect, line, missing, isHarmful }) {
  return el("div", { class: "offer", "data-key": id },
    el("p", {}, el("span", { class: isHarmful && "bad" }, effect), " ", el("span", { class: "quiet" }, missing ?? "")),
    renderCopyable(line, Boolean(missing)));
}

export function renderCopyable(line, isDisabled = false) {
  const attributes = { type: "button", "aria-label": `Copy: ${line}`, "data-own-text": true, disabled: isDisabled, onclick: copy };
  return el("div", { class: "command" }, el("code", {}, line), el("button", attributes, "Copy"));
}

async function copy({ currentTarget: button }) {
  try {
    await navigator.clipboard.writeText(button.previousSibling.textContent);
    setText(button, "Copied");
  } catch {
    setText(button, "Copy manually"); // the Clipboard API needs HTTPS or loopback
  }
  setTimeout(() => setText(button, "Copy"), 2000);
}
