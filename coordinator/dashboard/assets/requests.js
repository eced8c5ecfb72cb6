// The rate, errors and latency of requests, and the table of the slowest and most failing shards.

import { blankRow, byId, link, renderList, setText, setVisible } from "./dom.js";
import { formatCount, formatDuration, formatInteger, formatNumber, formatPercent } from "./format.js";

const CLEAR_RATIO = 2;
const CLEAR_LATENCY_S = 0.005;

/** Unlike `formatDuration`, this does not round a fast request to 0 ms. */
export const formatLatency = (seconds) => (seconds !== null && seconds < 0.01 ? `${(seconds * 1000).toFixed(2)} ms` : formatDuration(seconds));

export const formatFailed = ({ errors, error_ratio: ratio }) => (errors ? `${formatInteger(errors)} (${formatPercent(ratio)})` : "0");

/** The latency, and how many requests have had no response for a second. */
export const formatWait = ({ mean_s: meanS, running }) => formatLatency(meanS) + (running ? ` (${formatInteger(running)} running)` : "");

/** Fill the cells of the rate, the errors, the latency and the median shard's. `requests` may be null. */
export function showFigures([rate, failed, latency, median], requests) {
  setText(rate, formatNumber(requests?.per_s));
  setText(failed, requests ? formatFailed(requests) : "–");
  failed.classList.toggle("bad", requests?.errors > 0);
  setText(latency, requests ? formatWait(requests) : "–");
  setText(median, formatLatency(requests?.median_shard_s ?? null));
}

export class RequestsTable {
  #keys = []; // in the order shown
  #open;

  constructor(open) {
    this.#open = open;
  }

  /** `placement` may be null. */
  show(placement) {
    const shards = inSteadyOrder(placement?.requests ?? [], this.#keys);
    this.#keys = shards.map((shard) => shard.key);
    setVisible(byId("requests-card"), shards.length > 0);
    setText(byId("requests-cut"), placement ? describeCut(placement) : "");
    renderList(byId("requests"), shards, () => createRow(this.#open), (row, shard) => {
      const [key, executor, ...figures] = row.cells;
      setText(key.firstChild, shard.key);
      setText(executor.firstChild, shard.executor);
      showFigures(figures, shard);
      setText(row.lastChild, shard.last_error);
    }, (shard) => shard.key);
  }
}

// A row keeps its place, and passes another only if it is clearly worse.
function inSteadyOrder(shards, formerKeys) {
  const place = ({ key }) => (formerKeys.includes(key) ? formerKeys.indexOf(key) : formerKeys.length);
  const ordered = [];
  for (const shard of shards.toSorted((a, b) => place(a) - place(b))) {
    const at = ordered.findIndex((other) => isClearlyWorse(shard, other));
    ordered.splice(at < 0 ? ordered.length : at, 0, shard);
  }
  return ordered;
}

function isClearlyWorse(a, b) {
  const errorRate = ({ errors, window_s: windowS }) => errors / Math.max(1, windowS);
  if (a.errors || b.errors) return errorRate(a) > CLEAR_RATIO * errorRate(b);
  return a.mean_s > CLEAR_RATIO * b.mean_s + CLEAR_LATENCY_S;
}

function describeCut({ requests_are_cut: areCut, executors }) {
  const faulty = executors.filter((executor) => executor.request_fault).length;
  return [
    areCut && "Only the ten most failing and the ten slowest are listed.",
    faulty > 0 && `Shards that only share the fault of ${formatCount(faulty, "slow or failing executor")} are left out.`,
    (areCut || faulty > 0) && "An executor's dialog lists its own.",
  ].filter(Boolean).join(" ");
}

function createRow(open) {
  const row = blankRow("name", "name", "number", "number", "number", "number", "why");
  row.cells[0].append(link("shard", open));
  row.cells[1].append(link("executor", open));
  return row;
}

/** The figures of a shard or an executor in one line, for a dialog. */
export function describeRequests(requests) {
  const latency = requests.mean_s !== null && `mean ${formatLatency(requests.mean_s)}, at most ${formatLatency(requests.max_s)}`;
  const failed = requests.errors ? `${formatCount(requests.errors, "error")} (${formatPercent(requests.error_ratio)})` : "no errors";
  const running = requests.running && `${formatInteger(requests.running)} still running`;
  const streams = requests.streams && formatCount(requests.streams, "open stream");
  const figures = [`${formatNumber(requests.per_s)} per second`, failed, latency, running, streams].filter(Boolean);
  return `${figures.join(", ")}, in the last ${formatDuration(requests.window_s)}`;
}
