// The page's address, which names the namespace and the open dialog: `#ns=orders&shard=acme`.
//
// An open dialog has its own entry in the history, above one without it, so Back only closes it.

const KINDS = ["shard", "executor", "job"];
const DIALOG_ENTRY = "dialog";

export class Address {
  namespace = "";
  /** The dialog's subject, `{kind, name}`, or null. */
  subject = null;
  #afterBack = null; // the writes that wait for `history.back()`; null unless it is under way
  #onChange;

  constructor(onChange) {
    this.#onChange = onChange;
    this.#read();
    addEventListener("popstate", () => {
      const waiting = this.#afterBack;
      this.#afterBack = null;
      if (waiting) {
        for (const write of waiting) this.#write(write);
      } else {
        this.#read();
        onChange();
      }
    });
  }

  get hash() {
    return formatHash(this.namespace, this.subject);
  }

  /** A default, which the reader did not choose, gets no entry in the history. */
  selectNamespace(namespace, { isDefault = false } = {}) {
    [this.namespace, this.subject] = [namespace, null];
    this.#write(() => history[isDefault ? "replaceState" : "pushState"](null, "", formatHash(namespace, null)));
    this.#onChange();
  }

  /** Open the dialog of a subject, or close it with null. */
  selectSubject(subject) {
    this.subject = subject;
    this.#write(() => this.#writeSubject());
    this.#onChange();
  }

  #read() {
    const fields = new URLSearchParams(location.hash.slice(1));
    const kind = KINDS.find((one) => fields.get(one));
    this.namespace = fields.get("ns") ?? "";
    this.subject = kind && this.namespace ? { kind, name: fields.get(kind) } : null;
    if (this.subject) this.#writeSubject();
  }

  // `history.back()` takes effect later, and would undo what is written meanwhile.
  #write(write) {
    if (this.#afterBack) this.#afterBack.push(write);
    else write();
  }

  #writeSubject() {
    const hasEntry = history.state === DIALOG_ENTRY;
    if (this.subject && hasEntry) {
      history.replaceState(DIALOG_ENTRY, "", this.hash);
    } else if (this.subject) {
      history.replaceState(null, "", formatHash(this.namespace, null));
      history.pushState(DIALOG_ENTRY, "", this.hash);
    } else if (hasEntry) {
      this.#afterBack = [];
      history.back();
    }
  }
}

function formatHash(namespace, subject) {
  if (!namespace) return "#";
  return `#${new URLSearchParams({ ns: namespace, ...(subject && { [subject.kind]: subject.name }) })}`;
}
