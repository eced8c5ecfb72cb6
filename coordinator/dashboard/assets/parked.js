// The table of parked shards, which is hidden while there are none.

import { blankRow, byId, link, renderList, setText, setVisible } from "./dom.js";
import { formatInteger, formatTime } from "./format.js";

/** `page` is a page of the parked shards, or null. */
export function showParked(page, open) {
  const { shards, total } = page ?? { shards: [], total: 0 };
  setVisible(byId("parked-card"), shards.length > 0);
  setText(byId("parked-count"), total > shards.length ? `${formatInteger(shards.length)} of ${formatInteger(total)}` : "");
  renderList(byId("parked"), shards, () => createRow(open), (row, shard) => {
    const [key, by, reason, until] = row.cells;
    setText(key.firstChild, shard.key);
    setText(by, shard.parked_by || "unknown");
    setText(reason, shard.parked || "–");
    setText(until, describeEnd(shard));
  }, (shard) => shard.key);
}

function createRow(open) {
  const row = blankRow("name", "name", "why", "");
  row.firstChild.append(link("shard", open));
  return row;
}

// The leader retries its own parks, which are those of shards that fail.
function describeEnd({ parked_until: until, health }) {
  if (until) return formatTime(new Date(until));
  return health === "failing" ? "its next retry" : "it is undrained";
}
