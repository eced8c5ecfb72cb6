// Decides whether what the page shows is current, and says so in the header and on the cards.
//
// "Live" follows from the age of the readings, because a request that hangs reports no error. The
// age counts from the request, plus `X-Leader-Contact-Seconds`. Older data is dimmed, and shows its
// age.

import { ApiError, PAGE_URL, UnreachableError } from "./api.js";
import { shardctl } from "./commands.js";
import { setText, setVisible } from "./dom.js";
import { EVENTS_WAIT_S, isCutOff } from "./feed.js";
import { formatDuration, formatTime, humanize } from "./format.js";
import { connectedNode, faultsOf } from "./nodes.js";
import { LIVE_MS } from "./readings.js";

/**
 * Why these topics are not current, as `{level, label, message}`, or null if they are.
 *
 * The last response cannot decide this, because a request that hangs reports nothing. The age does.
 */
export function findStaleness(readings, api, topics) {
  const all = ["cluster", ...topics].map((topic) => readings.get(topic));
  const [{ body: cluster, sentAtMs, error: clusterError }] = all;
  const ageText = describeAge(readings.ageMs(...topics));
  if (clusterError instanceof UnreachableError) {
    const message = `No node is reachable: ${api.urls.join(", ")}. Retrying.${ageText}`;
    return { level: "lost", label: "Disconnected", message };
  }
  if (cluster && isCutOff(cluster)) {
    const contactS = cluster.leader_contact_age_s;
    const contact = contactS === null ? "has no leader yet"
      : `lost contact with the leader ${formatDuration(contactS + (Date.now() - sentAtMs) / 1000)} ago`;
    const message = `Node ${cluster.node} ${contact}, and no other reachable node has one. ` +
      `Executors keep their shards until their leases expire.${ageText}`;
    return { level: "lost", label: "No leader", message };
  }
  const { error } = all.find((reading) => reading.error) ?? {};
  if (error) return { level: "wait", label: "Waiting", message: `${describeError(error)}${ageText}` };
  if (all.some((reading) => !reading.body)) return { level: "wait", label: cluster ? "Loading" : "Connecting" };
  const ageMs = readings.ageMs("cluster", ...topics);
  if (ageMs <= LIVE_MS && !all.some((reading) => reading.isCutOff)) return null;
  return describeOld(ageMs);
}

/** Like `findStaleness`, for the error which says that a dialog's subject does not exist. It ages like a body. */
export function findStalenessOfAbsence(readings, api, error) {
  const ageMs = Math.abs(Date.now() - error.atMs);
  return findStaleness(readings, api, []) ?? (ageMs <= LIVE_MS ? null : describeOld(ageMs));
}

function describeOld(ageMs) {
  return { level: "wait", label: Number.isFinite(ageMs) ? `Data is ${formatDuration(ageMs / 1000)} old` : "No leader" };
}

function describeAge(ageMs) {
  if (ageMs === null) return "";
  return Number.isFinite(ageMs) ? ` The data shown is ${formatDuration(ageMs / 1000)} old.` : " The data shown may be old.";
}

function describeError(error) {
  return error instanceof ApiError ? `${humanize(error.reason)}: ${error.message}.` : "A request got no response. Retrying.";
}

/** The status of a page whose data is current. */
export function describeLive(cluster, reports, api) {
  const node = connectedNode(cluster, api);
  const label = `Live, connected to ${node}`;
  const fault = describeFault(cluster, reports, api);
  if (fault) return { level: "bad", label, message: fault };
  const message = api.url === PAGE_URL ? "" : `The node that served this page was unavailable. Switched to ${node}.`;
  return { level: "live", label, message };
}

function describeFault(cluster, reports, api) {
  const alarm = cluster.alarms.find((item) => item.state === "holding") ?? cluster.alarms[0];
  if (alarm) {
    return `Mass failure in ${alarm.namespace}: failover ` +
      `${alarm.state === "holding" ? "is" : "was"} held because many executors stopped responding. ` +
      `For details: ${shardctl(api.endpoint)} -n ${alarm.namespace} mass-failure status`;
  }
  const lost = cluster.nodes.filter((node) => !node.is_reachable).map((node) => node.node);
  if (lost.length > 0) return `Unreachable: ${lost.join(", ")}. The cluster still has a leader.`;
  const faulty = cluster.nodes.map((node) => node.node).filter((name) => faultsOf(name, reports).length > 0);
  return faulty.length > 0 ? `Faults on ${faulty.join(", ")}. See Nodes below.` : "";
}

/** Show a status in a pill, and its message in a banner. */
export function showStatus(pill, banner, { level, label, message = "" }) {
  pill.className = `pill ${level}`;
  setText(pill, label);
  banner.className = `banner ${level}`;
  setText(banner, message);
  setVisible(banner, message !== "");
}

// The age from which a card shows its time. A calculation is not repeated after an event, so it always does.
const CARD_LIVE_MS = { jobs: LIVE_MS, parked: LIVE_MS, wakes: LIVE_MS, series: LIVE_MS, events: LIVE_MS + 1000 * EVENTS_WAIT_S, plan: 0, capacity: 0 };

/** Some cards are read less often than "Live" requires, so they show their own time. */
export function showCardAges(readings) {
  for (const label of document.querySelectorAll("[data-age-of]")) {
    const topic = label.dataset.ageOf;
    const { atMs, error } = readings.get(topic);
    const ageMs = readings.ageMs(topic);
    const hasTime = Number.isFinite(ageMs) && (error || ageMs >= CARD_LIVE_MS[topic]);
    setText(label, hasTime ? `as of ${formatTime(new Date(atMs))}` : error ? "not available" : "");
  }
}
