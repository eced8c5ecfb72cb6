// The part of a namespace's event log that the page has loaded, and the words for an event.

import { formatEventWord, formatTime } from "./format.js";

export const EVENTS_PAGE = 1000; // about 0.5 MB
const EVENTS_KEPT = 10000; // more than a node keeps

// A node drops these kinds together, and usually long before the others.
const ROUTINE = new Set(["shards_placed", "shards_ended", "handoff_started", "handoff_finished", "handoff_aborted"]);

// These take an executor's shards from it without a handoff. `count` says how many it had.
export const REMOVALS = new Set(["executor_lost", "executor_closed", "executor_left"]);
// Their `detail` is the id of an incarnation or a drain, except in a shard's history.
const WITH_ID = new Set([...REMOVALS, "executor_joined", "executor_restarted", "drain_started", "drain_finished", "drain_ended"]);

const EXPIRING = new Set(["shard_unparked", "shard_unpinned", "drain_ended", "cordon_ended", "balancer_resumed"]);

/** Whether an operator caused the event. An expiry has no author, but an operator has set it. */
export function isOperatorAction({ kind, cause, by }) {
  return by === "" ? cause === "expired" && EXPIRING.has(kind) : by !== "coordinator";
}

/** Whether an event in a list moved an executor's shards. Those reserved for its restart stay. */
export function isFailover(event, index, events) {
  if (event.kind === "reservation_ended") return event.count > 0;
  if (!REMOVALS.has(event.kind) || event.count === 0) return false;
  for (let later = index + 1; events[later]?.at === event.at; later += 1) {
    if (events[later].kind === "shards_reserved" && events[later].executor === event.executor) return false;
  }
  return true;
}

/**
 * The last event that changed a shard's owner. A first placement does not, nor does a handoff before
 * it has finished, because it can be withdrawn. A shard that has failed moves without a handoff.
 */
export function findLastMove(events) {
  const failedOn = new Map();
  let last;
  events.forEach((event, index) => {
    const { kind, shard, executor, target } = event;
    if (kind === "handoff_finished" || isFailover(event, index, events)) last = event;
    if (kind === "shards_placed" && (failedOn.get(shard) ?? target) !== target) last = { ...event, executor: failedOn.get(shard) };
    if (kind === "start_failed" && shard !== null) failedOn.set(shard, executor);
    else if (ROUTINE.has(kind)) failedOn.delete(shard);
  });
  return last;
}

/** Where an event happened: "w1", or "w1 → w2". */
export function formatRoute(event) {
  const from = event.executor ?? event.host ?? event.zone ?? "";
  if (!event.target) return from;
  // An order, such as a pin, names only its target, whether or not the shard has an owner.
  return `${from || (event.kind === "shards_placed" ? "unassigned" : "")} → ${event.target}`.trim();
}

// The `detail` of a finished handoff is the state in which it left the shard.
const OUTCOMES = { owned: "", vacant: "now unassigned", parked: "now parked", retired: "now deleted" };

function formatDetail({ kind, shard, detail }) {
  if (kind === "handoff_finished") return OUTCOMES[detail] ?? detail;
  return WITH_ID.has(kind) && shard === null ? "" : detail;
}

/** An event's cause, reason, expiry and author. */
export function formatWhy(event) {
  const reason = [event.cause && formatEventWord(event.cause), event.reason, formatDetail(event)].filter(Boolean).join(" — ");
  const until = event.until && `until ${formatTime(new Date(event.until))}`;
  return [reason, until, event.by && `by ${event.by}`].filter(Boolean).join(" · ");
}

export class EventLog {
  /** Oldest first. */
  events = [];
  /** Where newer events continue; empty before the first page. */
  cursor = "";
  /** The id before which older events can be requested; null if there are none. */
  olderBefore = null;
  /** When a node last said that there are no newer events. */
  atMs = 0;

  addNewer({ events, cursor }) {
    if (this.cursor) this.events = [...this.events, ...events].slice(-EVENTS_KEPT);
    else this.addOlder({ events });
    this.cursor = cursor;
  }

  // The same page can arrive twice, if it was requested again before its response.
  addOlder({ events }) {
    const older = events.filter((event) => event.id < (this.events[0]?.id ?? Infinity));
    this.events = [...older, ...this.events].slice(-EVENTS_KEPT);
    this.olderBefore = events.length < EVENTS_PAGE ? null : events[0].id;
  }

  /** The time before which moves may be missing. */
  get movesKnownFromMs() {
    const isWhole = this.events.length < EVENTS_PAGE;
    const oldest = this.events.find((event) => isWhole || ROUTINE.has(event.kind)) ?? this.events[0];
    return oldest ? Date.parse(oldest.at) : Infinity;
  }
}
