// The table of sleeping keys, which is hidden while there are none, and what the dialog says about one.

import { blankRow, byId, el, link, renderList, setText, setVisible } from "./dom.js";
import { formatDuration, formatInteger, formatTime } from "./format.js";

const LATE_S = 5; // a punctual wake may still be listed for about so long

/** How late a key is, in words, or "". `nowMs` is the time by the cluster's clock. */
function describeDelay(wake, nowMs) {
  const lateS = (nowMs - Date.parse(wake.asleep_until)) / 1000;
  return lateS >= LATE_S ? `${formatDuration(lateS)} late` : "";
}

/** `page` is the first page of the sleeping keys, or null. */
export function showWakes(page, open, nowMs) {
  const { wakes, total } = page ?? { wakes: [], total: 0 };
  setVisible(byId("wakes-card"), wakes.length > 0);
  setText(byId("wakes-count"), total > wakes.length ? `the next ${formatInteger(wakes.length)} of ${formatInteger(total)}` : "");
  renderList(byId("wakes"), wakes, () => createRow(open), (row, wake) => {
    const [key, until] = row.cells;
    const delay = describeDelay(wake, nowMs);
    setText(key.firstChild, wake.key);
    setText(until, formatTime(new Date(wake.asleep_until)) + (delay && ` (${delay})`));
    until.classList.toggle("bad", delay !== "");
    row.classList.toggle("late", delay !== "");
  }, (wake) => wake.key);
}

function createRow(open) {
  const row = blankRow("name", "");
  row.firstChild.append(link("shard", open));
  return row;
}

/** `placement` may be null. */
export function renderWake(wake, { placement, nowMs }) {
  const delay = describeDelay(wake, nowMs);
  const time = formatTime(new Date(wake.asleep_until));
  const leftS = (Date.parse(wake.asleep_until) - nowMs) / 1000;
  const why = placement?.late_wakes_why ? ` Due keys are still asleep, because ${placement.late_wakes_why}.` : "";
  return [
    delay ? el("p", { class: "bad" }, `This key should have woken at ${time}, and is ${delay}.${why}`)
      : el("p", {}, `This key is asleep until ${time}, which is ${leftS >= 1 ? `in ${formatDuration(leftS)}` : "now"}.`),
    el("p", { class: "quiet" }, "It has no shard and no owner until it wakes. A call or a request for it starts it earlier."),
  ];
}
