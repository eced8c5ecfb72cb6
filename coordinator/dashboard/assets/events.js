// The part of a namespace's event log that the page has loaded.

export const EVENTS_PAGE = 1000; // about 0.5 MB
const EVENTS_KEPT = 10000; // more than a node keeps

// A node drops these kinds together, and usually long before the others.
const ROUTINE = new Set(["shards_placed", "shards_ended", "handoff_started", "handoff_finished", "handoff_aborted"]);

export class EventLog {
  /** Oldest first. */
  events = [];
  /** Where newer events continue; empty before the first page. */
  cursor = "";
  /** The time up to which older events can be requested; null if there are none. */
  olderUntil = null;

  addNewer({ events, cursor }) {
    if (this.cursor) this.events = [...this.events, ...events].slice(-EVENTS_KEPT);
    else this.addOlder({ events });
    this.cursor = cursor;
  }

  // Pages overlap, because several events can have the same time. If a whole page has, skip that time.
  addOlder({ events }) {
    const older = events.filter((event) => event.id < (this.events[0]?.id ?? Infinity));
    this.events = [...older, ...this.events].slice(-EVENTS_KEPT);
    this.olderUntil = events.length < EVENTS_PAGE ? null
      : new Date(Date.parse(events[0].at) - (older.length ? 0 : 1)).toISOString();
  }

  /** The time before which moves may be missing. */
  get movesKnownFromMs() {
    const isWhole = this.events.length < EVENTS_PAGE;
    const oldest = this.events.find((event) => isWhole || ROUTINE.has(event.kind)) ?? this.events[0];
    return oldest ? Date.parse(oldest.at) : Infinity;
  }
}
