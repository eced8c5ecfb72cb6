// The page's address, which names the namespace and the open dialog: `#ns=orders&shard=acme`.
//
// An open dialog has its own entry in the history, above one without it, so Back only closes it.
//
// A page cannot delete entries of the history. So each one has the number of its reader, which grows
// at a sign-out, and Back empties an entry of an earlier reader instead of following it.

const KINDS = ["shard", "executor", "job"];

export class Address {
  namespace = "";
  /** The dialog's subject, `{kind, name}`, or null. */
  subject = null;
  #afterBack = null; // the writes that wait for `history.back()`; null unless it is under way
  #reader = history.state?.reader ?? 0;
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
    this.#write(() => this.#setEntry(isDefault ? "replaceState" : "pushState", namespace));
    this.#onChange();
  }

  /** Empty the address, and keep the history from restoring any earlier one. */
  forget() {
    this.#reader += 1;
    this.selectNamespace("", { isDefault: true });
  }

  /** Open the dialog of a subject, or close it with null. */
  selectSubject(subject) {
    this.subject = subject;
    this.#write(() => this.#writeSubject());
    this.#onChange();
  }

  #read() {
    if (history.state?.reader < this.#reader) this.#setEntry("replaceState", "");
    // The entry of a link, or of a typed address, has no reader yet.
    history.replaceState({ ...history.state, reader: this.#reader }, "");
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
    const hasEntry = history.state?.isDialog;
    if (this.subject && hasEntry) {
      this.#setEntry("replaceState", this.namespace, this.subject);
    } else if (this.subject) {
      this.#setEntry("replaceState", this.namespace);
      this.#setEntry("pushState", this.namespace, this.subject);
    } else if (hasEntry) {
      this.#afterBack = [];
      history.back();
    }
  }

  #setEntry(method, namespace, subject = null) {
    history[method]({ reader: this.#reader, isDialog: subject !== null }, "", formatHash(namespace, subject));
  }
}

function formatHash(namespace, subject) {
  if (!namespace) return "#";
  return `#${new URLSearchParams({ ns: namespace, ...(subject && { [subject.kind]: subject.name }) })}`;
}
