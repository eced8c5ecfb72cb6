// The errors of the failing shards, commonest first. The table is hidden while none fails.

import { blankRow, byId, el, link, renderList, setText, setVisible } from "./dom.js";
import { formatInteger } from "./format.js";

export function showFailing({ errors, failing }, open) {
  const listed = errors.reduce((sum, group) => sum + group.shards, 0);
  setVisible(byId("failing-card"), errors.length > 0);
  setText(byId("failing-count"), failing > listed ? `${formatInteger(listed)} of ${formatInteger(failing)}` : "");
  renderList(byId("failing"), errors, () => blankRow("why", "number", "name"), (row, group) => {
    const [error, count, keys] = row.cells;
    setText(error, group.error || "unknown");
    setText(count, formatInteger(group.shards));
    renderList(keys, group.keys, () => el("div", {}, link("shard", open)), (line, key) => setText(line.firstChild, key), String);
  }, (group) => group.error);
}
