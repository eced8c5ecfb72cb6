// The table of sleeping keys, which is hidden while there are none.

import { blankRow, byId, link, renderList, setText, setVisible } from "./dom.js";
import { formatInteger, formatTime } from "./format.js";

/** `page` is the first page of the sleeping keys, or null. */
export function showWakes(page, open) {
  const { wakes, total } = page ?? { wakes: [], total: 0 };
  setVisible(byId("wakes-card"), wakes.length > 0);
  setText(byId("wakes-count"), total > wakes.length ? `the next ${formatInteger(wakes.length)} of ${formatInteger(total)}` : "");
  renderList(byId("wakes"), wakes, () => createRow(open), (row, wake) => {
    const [key, until] = row.cells;
    setText(key.firstChild, wake.key);
    setText(until, formatTime(new Date(wake.asleep_until)));
  }, (wake) => wake.key);
}

function createRow(open) {
  const row = blankRow("name", "");
  row.firstChild.append(link("shard", open));
  return row;
}
