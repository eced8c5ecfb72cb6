// The page's address, which names the namespace and the open dialog: `#ns=orders&shard=acme`.

const KINDS = ["shard", "executor", "job"];

/** `kind` is undefined if the address names no dialog. */
export function readAddress() {
  const fields = new URLSearchParams(location.hash.slice(1));
  const kind = KINDS.find((one) => fields.get(one));
  return { namespace: fields.get("ns") ?? "", kind, name: kind && fields.get(kind) };
}

/** Replace the address, without a `hashchange` event or a new entry in the history. */
export function writeAddress(namespace, kind, name) {
  const fields = new URLSearchParams({ ns: namespace, ...(kind && { [kind]: name }) });
  history.replaceState(null, "", `#${fields}`);
}
