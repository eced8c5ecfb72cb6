// The card of overdue and dead messages, which is hidden while there are none.

import { blankRow, byId, renderList, setText, setVisible } from "./dom.js";
import { formatInteger } from "./format.js";

/** `messages` has the count and the oldest message of each state, or is null. */
export function showMessages(messages) {
  const rows = Object.entries(messages ?? {}).filter(([, stuck]) => stuck.count > 0);
  setVisible(byId("messages-card"), rows.length > 0);
  renderList(byId("messages"), rows, () => blankRow("bad", "number", "name"), (row, [state, { count, oldest }]) => {
    [state, formatInteger(count), oldest].forEach((text, at) => setText(row.cells[at], text));
  }, ([state]) => state);
}
