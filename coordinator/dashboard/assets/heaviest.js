// The sortable table of the heaviest shards. The leader selects them, and the page only sorts.

import { blankRow, byId, link, renderList, setText, setVisible } from "./dom.js";
import { compareShown, formatHold, formatInteger, formatNumber, formatPercent } from "./format.js";

const collator = new Intl.Collator("en", { numeric: true });
const FORMATS = { load: formatNumber, share: formatPercent };

export class HeaviestTable {
  #headings = document.querySelectorAll("#heaviest-card th");
  #rows = [];
  #field = "load";
  #isDescending = true;
  #open;

  constructor(open) {
    this.#open = open;
    for (const heading of this.#headings) {
      heading.firstChild.addEventListener("click", () => {
        const { field } = heading.dataset;
        this.#isDescending = field === this.#field ? !this.#isDescending : heading.classList.contains("number");
        this.#field = field;
        this.#draw();
      });
    }
  }

  show(placement) {
    if (!placement) return this.show({ executors: [], heaviest: [], shards: 0 });
    const loads = new Map(placement.executors.map((executor) => [executor.executor, executor.load]));
    this.#rows = placement.heaviest.map((shard) => ({
      ...shard, share: shard.load / loads.get(shard.executor) || 0, hold: formatHold(shard.hold),
    }));
    setVisible(byId("heaviest-card"), this.#rows.length > 0);
    setText(byId("heaviest-count"), `${formatInteger(this.#rows.length)} of ${formatInteger(placement.shards)}`);
    this.#draw();
  }

  #draw() {
    const [field, sign] = [this.#field, this.#isDescending ? -1 : 1];
    for (const heading of this.#headings) {
      heading.ariaSort = heading.dataset.field !== field ? null : this.#isDescending ? "descending" : "ascending";
    }
    const compare = field in FORMATS ? (a, b) => compareShown(b, a, FORMATS[field]) : collator.compare;
    const rows = this.#rows.toSorted((a, b) => sign * compare(a[field], b[field]) || collator.compare(a.key, b.key));
    renderList(byId("heaviest"), rows, () => this.#createRow(), (row, shard) => {
      const [key, executor, load, share, hold] = row.cells;
      const isMeasured = shard.hold !== "unmeasured";
      setText(key.firstChild, shard.key);
      setText(executor, shard.executor);
      setText(load, isMeasured ? formatNumber(shard.load) : "–");
      setText(share, isMeasured ? formatPercent(shard.share) : "–");
      setText(hold, shard.hold);
    }, (shard) => shard.key);
  }

  #createRow() {
    const row = blankRow("name", "name", "number", "number", "");
    row.cells[0].append(link("shard", this.#open));
    return row;
  }
}
