// The rate, errors and latency of requests, and the table of the slowest and most failing shards.

import { blankRow, byId, link, renderList, setText, setVisible } from "./dom.js";
import { formatCount, formatDuration, formatInteger, formatNumber, formatPercent } from "./format.js";

/** Unlike `formatDuration`, this does not round a fast request to 0 ms. */
export const formatLatency = (seconds) => (seconds !== null && seconds < 0.01 ? `${(seconds * 1000).toFixed(2)} ms` : formatDuration(seconds));

const formatFailed = ({ errors, error_ratio: ratio }) => (errors ? `${formatInteger(errors)} (${formatPercent(ratio)})` : "0");

/** Fill the cells of the rate, the errors, the latency and the median shard's. `requests` may be null. */
export function showFigures([rate, failed, latency, median], requests) {
  setText(rate, formatNumber(requests?.per_s));
  setText(failed, requests ? formatFailed(requests) : "–");
  failed.classList.toggle("bad", requests?.errors > 0);
  setText(latency, formatLatency(requests?.mean_s ?? null));
  setText(median, formatLatency(requests?.median_shard_s ?? null));
}

export function showRequests(shards, open) {
  setVisible(byId("requests-card"), shards.length > 0);
  renderList(byId("requests"), shards, () => createRow(open), (row, shard) => {
    const [key, executor, ...figures] = row.cells;
    setText(key.firstChild, shard.key);
    setText(executor.firstChild, shard.executor);
    showFigures(figures, shard);
    setText(row.lastChild, shard.last_error);
  }, (shard) => shard.key);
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
  const figures = [`${formatNumber(requests.per_s)} per second`, failed, latency].filter(Boolean);
  return `${figures.join(", ")}, in the last ${formatDuration(requests.window_s)}`;
}
