// The table of pools, with their waiting and misplaced shards. Hidden if no limit is configured.

import { blankRow, byId, el, link, renderList, setText, setVisible } from "./dom.js";
import { formatCount, formatInteger, formatNumber } from "./format.js";

/** Whether the namespace has a pool besides the default one. */
export const hasPools = (placement) => placement.pools.length > 1;

export function showPools(pools, open) {
  setVisible(byId("pools-card"), pools.length > 0);
  renderList(byId("pools"), pools, () => createRow(open), updateRow, (pool) => pool.pool);
}

function createRow(open) {
  const row = blankRow("", ...Array(7).fill("number"), "why");
  row.lastChild.append(el("div", { class: "bad" }, link("shard", open), el("span")), el("div"), el("div", { class: "bad" }));
  return row;
}

function updateRow(row, pool) {
  const cells = [
    pool.pool, formatInteger(pool.executors), formatInteger(pool.available),
    pool.needed === null ? "–" : formatInteger(pool.needed), formatInteger(pool.shards),
    formatNumber(pool.load), pool.memory ? formatInteger(pool.memory) : "–", formatInteger(pool.waiting),
  ];
  cells.forEach((text, index) => setText(row.cells[index], text));
  row.cells[3].classList.toggle("bad", pool.needed > pool.available);
  row.cells[7].classList.toggle("bad", pool.waiting > 0);

  const [waiting, outside, over] = row.lastChild.children;
  setVisible(waiting, pool.waiting > 0);
  setText(waiting.firstChild, pool.waiting_example ?? "");
  const subject = pool.waiting > 1 ? ` and ${formatInteger(pool.waiting - 1)} more wait` : " waits";
  setText(waiting.lastChild, `${subject}: ${pool.waiting_why}.`);
  setVisible(outside, pool.outside > 0);
  setText(outside, `${formatCount(pool.outside, "shard runs", "shards run")} in another pool` +
    (pool.may_run_outside ? " while this one is empty." : " until this one has room."));
  outside.classList.toggle("bad", !pool.may_run_outside);
  setVisible(over, pool.over_ceiling > 0);
  setText(over, `${formatCount(pool.over_ceiling, "executor is", "executors are")} above a ceiling.`);
}
