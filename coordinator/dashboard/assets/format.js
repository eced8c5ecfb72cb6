// Formats numbers, times and names for display.
//
// An unknown value is never shown as zero. An invisible character is shown by its code, so that two
// keys do not look alike.

const NUMBER_MIN = 0.000001; // the mean load of an idle shard approaches 0, but never reaches it

const isUnknown = (value) => value === null || value === undefined || Number.isNaN(value);

/** At least three significant digits, and no exponent: 0.000720, 1.20, 123, 12,300. */
export function formatNumber(value) {
  if (isUnknown(value)) return "–";
  if (value === 0) return "0";
  const size = Math.abs(value);
  if (size >= 999.5) return Math.round(value).toLocaleString("en");
  if (size < NUMBER_MIN) return `<${NUMBER_MIN}`;
  return value.toPrecision(3);
}

/** A part of a capacity: 0.81 %, 35.0 %, 120.0 %. */
function formatUtilisation(ratio) {
  if (isUnknown(ratio)) return "–";
  if (ratio === 0) return "0 %";
  if (ratio < 0.0001) return "<0.01 %";
  return `${(ratio * 100).toFixed(ratio < 0.01 ? 2 : 1)} %`;
}

/**
 * Compare two numbers for a descending order, in which those that look the same are equal. Means of
 * equal loads differ in their last digits, and their rows would change places at each refresh.
 */
export const compareShown = (a, b, format) => (format(a) === format(b) ? 0 : b - a);

/** An axis label, without trailing zeros. */
export function formatTick(value) {
  return value >= 1000 ? formatInteger(value) : value.toLocaleString("en", { maximumSignificantDigits: 3 });
}

// `axisMin` is the least range of an axis, which keeps its labels short.
const PLAIN = { format: formatNumber, formatTick, axisMin: 0.0001 };
const PERCENT = { format: formatUtilisation, formatTick: (ratio) => `${formatTick(ratio * 100)} %`, axisMin: 0.001 };

/** How to show utilisations. Without a capacity, or with a high mark above 1, they are in units of load. */
export const unitFor = (hasCapacity, highMark) => (hasCapacity && (highMark ?? 1) <= 1 ? PERCENT : PLAIN);

/** The unit for a whole placement, which may be null. Every executor with a load needs a capacity. */
export function fleetUnit(placement) {
  if (!placement || placement.isByCount) return PLAIN;
  return unitFor(placement.executors.every((one) => one.has_capacity || one.load === 0), placement.high_mark);
}

/** The executors of a placement, hottest first. Equal ones keep the API's order, which is by name. */
export function hottestFirst(placement) {
  const { format } = fleetUnit(placement);
  return placement.executors.toSorted((a, b) => compareShown(a.utilisation, b.utilisation, format));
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

const HOLD_WORDS = new Map([["in_flight", "moving"], ["cooldown", "in cooldown"]]);

/** Why balancing may not move a shard. */
export const formatHold = (hold) => HOLD_WORDS.get(hold) ?? humanize(hold);
