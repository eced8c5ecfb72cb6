// Formats numbers, times and names for display.

/** At least three significant digits: 0.0123, 1.20, 123, 12,300. */
export function formatNumber(value) {
  if (value === null || value === undefined || Number.isNaN(value)) return "–";
  if (value === 0) return "0";
  const size = Math.abs(value);
  if (size >= 999.5) return Math.round(value).toLocaleString("en");
  if (size < 0.001) return value.toExponential(1);
  return value.toPrecision(3);
}

/** An axis label, without trailing zeros. */
export function formatTick(value) {
  if (value >= 1000) return formatInteger(value);
  const rounded = Number(value.toPrecision(3));
  return rounded > 0 && rounded < 0.001 ? rounded.toExponential() : String(rounded);
}

export const formatInteger = (value) => (value ?? 0).toLocaleString("en");
export const formatPercent = (ratio) => `${(ratio * 100).toFixed(ratio < 0.1 ? 1 : 0)} %`;

/** "12 of 20", or "12" without a ceiling. */
export const formatUse = (used, ceiling) => formatInteger(used) + (ceiling ? ` of ${formatInteger(ceiling)}` : "");

export function formatCount(number, singular, plural = `${singular}s`) {
  return `${formatInteger(number)} ${number === 1 ? singular : plural}`;
}

/** A duration in its largest useful unit. */
export function formatDuration(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 90) return `${seconds < 10 ? seconds.toFixed(1) : Math.round(seconds)} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 129600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} d`;
}

/** The running work that a move or a drain waits for: "POST /jobs/7 (running for 40 s, …)". */
export function formatWork(work) {
  const more = work.count > 1 ? ` and ${formatInteger(work.count - 1)} more` : "";
  const limit = work.left_s === null ? "" : `, interrupted in ${formatDuration(work.left_s)}`;
  return `${work.what || "work"}${more} (running for ${formatDuration(work.oldest_s)}${limit})`;
}

/** Like `formatWork`, with the shard, or else the executor, that runs it. */
export const formatPlacedWork = (work) => `${work.key ?? work.executor}: ${formatWork(work)}`;

export const formatAge = (seconds) => (seconds < 1 ? "just now" : `${formatDuration(seconds)} ago`);

const pad = (number) => String(number).padStart(2, "0");

/** Local time to the second, with the date unless it is today. */
export function formatTime(date, today = new Date()) {
  const time = `${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
  if (date.toDateString() === today.toDateString()) return time;
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())} ${time}`;
}

export const formatMinute = (date) => `${pad(date.getHours())}:${pad(date.getMinutes())}`;

/** Turn `handoff_started` into "handoff started". */
export const humanize = (name) => name.replaceAll("_", " ");

// The API's names for these also cover a task that failed long after its start.
const EVENT_WORDS = new Map([["start_failed", "shard failed"], ["poison", "automatic"]]);

/** An event's kind or cause. */
export const formatEventWord = (name) => EVENT_WORDS.get(name) ?? humanize(name);

/** Quote text as a single shell argument. */
export function shellQuote(text) {
  return /^[\w.:@%+=/-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}
