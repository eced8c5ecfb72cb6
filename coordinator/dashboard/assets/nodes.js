// The table of nodes and their faults. Only a node itself knows some of its faults.

import { PAGE_URL } from "./api.js";
import { blankRow, byId, el, renderList, setText, setVisible } from "./dom.js";
import { formatAge } from "./format.js";

const REPORT_KEPT_MS = 60000; // behind a load balancer, a node responds only now and then

/** Keep each member's latest response in `reports`. `report` is null if the node gave none. */
export function recordReport(reports, cluster, name, report) {
  if (report?.node === name) reports.set(name, { ...report, receivedAt: Date.now() });
  else reports.delete(name);
  for (const [other, { receivedAt }] of reports) {
    const isMember = cluster.nodes.some((node) => node.node === other);
    if (!isMember || Date.now() - receivedAt > REPORT_KEPT_MS) reports.delete(other);
  }
}

/** The node that gets the page's requests. Just after a switch, `cluster` is still that of the node before. */
export function connectedNode(cluster, api) {
  return cluster.nodes.find((node) => node.api === api.url)?.node ?? cluster.node;
}

/** List a node's faults. `reports` holds the cluster status from each node, by name. */
export function faultsOf(name, reports) {
  const all = [...reports.values()];
  const differs = (report, other) => report?.nodes.some((node) => node.node === other && node.has_same_state === false);
  const own = reports.get(name);
  const members = new Set(all.flatMap((report) => report.nodes.map((node) => node.node)));
  const otherState = [...members].filter((other) => differs(own, other) || differs(reports.get(other), name));
  const otherTokens = all.filter((report) => own?.tokens_id && report.tokens_id && report.tokens_id !== own.tokens_id);
  const missing = own?.storage === "memory" ? own.missing_namespaces ?? [] : [];
  return [
    own?.is_outvoted && "is outvoted and out of service (see ShardCoordinatorDiverged in the runbook)",
    otherState.length > 0 && `has a different state than ${otherState.join(", ")}`,
    own?.storage_fault && `cannot write its journal: ${own.storage_fault}`,
    ...own?.config_faults.filter((fault) => !own.rejected_clients?.includes(fault)) ?? [],
    ...own?.warnings ?? [],
    otherTokens.length > 0 && `lists different tokens than ${otherTokens.map((report) => report.node).join(", ")}`,
    missing.length > 0 && `clients use missing namespaces: ${missing.join(", ")} ` +
      "(state in memory is lost when all nodes restart)",
  ].filter(Boolean);
}

/** Unless `isCurrent`, only the names and addresses in `cluster` are still known to hold. */
export function showNodes(cluster, reports, isCurrent, api) {
  const nodes = cluster?.nodes ?? [];
  const advertisedUrl = nodes.find((node) => node.node === cluster.node)?.api;
  const isAlone = advertisedUrl && nodes.length > 1 && !nodes.some((node) => node.api === PAGE_URL);
  setVisible(byId("nodes-card"), nodes.length > 0);
  setText(byId("advice"), isAlone ? `Open this page at ${advertisedUrl} to let it check the other nodes and fail over.` : "");
  renderList(byId("nodes"), nodes, createRow, (row, node) => {
    const isConnected = isCurrent && node.node === connectedNode(cluster, api);
    const isLost = (isCurrent && !node.is_reachable) || (node.api !== null && api.isLost(node.api) && !isConnected);
    const state = isLost ? "unreachable" : isCurrent ? node.role : "unknown";
    const [name, role, contact, storage, dashboard, health] = row.cells;
    row.dataset.node = node.node;
    setText(name, node.node + (isConnected ? " (connected)" : ""));
    setText(role.firstChild, state);
    role.firstChild.className = `badge ${isLost ? "lost" : state}`;
    const heard = node.last_heard_age_s === null ? "never" : formatAge(node.last_heard_age_s);
    setText(contact, isCurrent && !isConnected ? heard : "–");
    setText(storage, reports.get(node.node)?.storage ?? "–");
    const link = dashboard.firstChild;
    setText(link, node.api ?? "unknown");
    if (node.api && /^https?:\/\//.test(node.api)) link.setAttribute("href", `${node.api}/${location.hash}`);
    else link.removeAttribute("href");
    const report = isCurrent && !isLost ? reports.get(node.node) : null;
    const faults = faultsOf(node.node, reports).map((fault) => (isCurrent ? fault : `last known: ${fault}`));
    const lines = faults.length > 0 ? faults : [report ? "no faults" : "unknown"];
    renderList(health, [...lines, ...report?.rejected_clients ?? [], ...report?.notices ?? []], () => el("div"), setText);
    health.classList.toggle("bad", faults.length > 0);
  }, (node) => node.node);
}

function createRow() {
  const row = blankRow("", "", "number", "", "name", "why");
  row.cells[1].append(el("span", { class: "badge" }));
  row.cells[4].append(el("a", { rel: "noreferrer" }));
  return row;
}
