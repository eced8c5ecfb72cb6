// The table of failing shards with their last errors. It is hidden while none fails.

import { blankRow, byId, el, renderList, setText, setVisible } from "./dom.js";
import { formatInteger } from "./format.js";

export function showFailing(placement, open) {
  const shards = placement.failing_shards;
  setVisible(byId("failing-card"), shards.length > 0);
  setText(byId("failing-count"), placement.failing > shards.length
    ? `${formatInteger(shards.length)} of ${formatInteger(placement.failing)}`
    : "");
  renderList(byId("failing"), shards, () => createRow(open), (row, shard) => {
    const [key, executor, failures, error] = row.cells;
    setText(key.firstChild, shard.key);
    setText(executor, shard.executor ?? "waiting for a retry");
    setText(failures, shard.failures ? formatInteger(shard.failures) : "–");
    setText(error, shard.error || "–");
  });
}

function createRow(open) {
  const row = blankRow("name", "name", "number", "why");
  const link = el("button", { type: "button", class: "link", onclick: () => open("shard", link.textContent) });
  row.cells[0].append(link);
  return row;
}
