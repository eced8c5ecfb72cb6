// The choice of a namespace, and the messages that replace the page's data if there is none to show.

import { shardctl } from "./commands.js";
import { byId, el, patchChildren, setText, setVisible } from "./dom.js";

/** The namespace with the most executors, and among equals with the most shards. */
export function busiest(namespaces) {
  return [...namespaces].sort((a, b) => b.executors - a.executors || b.shards - a.shards)[0];
}

/** `isAbsent` says that the cluster does not list the selected namespace, or lists none. */
export function showNamespaces(namespaces, selected, isAbsent, api) {
  const names = namespaces.map((item) => item.namespace);
  const select = byId("namespace");
  const choices = selected && !names.includes(selected) ? [selected, ...names] : names;
  patchChildren(select, choices.map((name) => el("option", { value: name, "data-key": name }, name)));
  if (select.value !== selected) select.value = selected;
  setVisible(select.parentElement, choices.length > 0);

  // A token can be limited to some namespaces, and the API does not reveal whether others exist.
  const [title, text] = selected ? describeMissing(selected, api.hasToken) : describeEmpty(api.hasToken);
  setVisible(byId("empty"), isAbsent);
  setText(byId("empty-title"), title);
  setText(byId("empty-text"), text);
  const mayCreate = !selected && !api.hasToken;
  setVisible(byId("empty-command").parentElement, mayCreate);
  setText(byId("empty-command"),
    mayCreate ? `${shardctl(api.endpoint)} namespace create tasks --kind fixed --shard-count 1024` : "");
  setVisible(byId("empty-sign-in"), api.hasToken);
}

function describeMissing(name, hasToken) {
  const causes = hasToken ? "It was deleted, never existed, or your token may not see it." : "It was deleted, or never existed.";
  return [`Namespace ${name} was not found`, `${causes} This page shows it as soon as it appears.`];
}

function describeEmpty(hasToken) {
  return hasToken
    ? ["Your token sees no namespace", "The token is limited to other namespaces, or the cluster has none yet."]
    : ["No namespace yet", "A namespace is one sharded service. Create one:"];
}
