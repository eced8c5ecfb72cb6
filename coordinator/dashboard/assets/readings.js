// The data that the page shows. Every view is drawn from a reading in here.
//
// A reading is `{topic, namespace, name}` with a `body` or an `error`. `name` is the subject of a
// dialog. A body has `sentAtMs`, the time of its request, and `atMs`, a time at which it was not yet
// outdated. Both are by the browser's clock. `isCutOff` says that the node had no leader.

/** Older data is not called live. It allows for a pause and a slow response. */
export const LIVE_MS = 10000;

export class Readings {
  #byTopic = new Map();
  #address;

  constructor(address) {
    this.#address = address;
  }

  /** Keep a reading and return true, unless it is about something that the address does not name. */
  add(reading) {
    if (!this.#isSelected(reading)) return false;
    // After a failure, the former body stays with its time. A 403 or 404 says that it no longer holds.
    const keepsBody = reading.error && ![403, 404].includes(reading.error.status);
    this.#byTopic.set(reading.topic, keepsBody ? { ...this.get(reading.topic), ...reading } : reading);
    return true;
  }

  /** The topic's reading for the selected namespace and subject, or else an empty object. */
  get(topic) {
    const reading = this.#byTopic.get(topic);
    return reading && this.#isSelected(reading) ? reading : {};
  }

  body(topic) {
    return this.get(topic).body ?? null;
  }

  /** The age of the oldest of these topics' bodies, or null if none has arrived. */
  ageMs(...topics) {
    const times = topics.map((topic) => this.get(topic)).filter(({ body }) => body).map(({ atMs }) => atMs);
    return times.length > 0 ? Math.abs(Date.now() - Math.min(...times)) : null; // the clock can be set back
  }

  /** The time since the request for the topic's body. What a node says of itself is no older, even without a leader. */
  sinceRequestMs(topic) {
    return Math.abs(Date.now() - (this.get(topic).sentAtMs ?? -Infinity));
  }

  delete(...topics) {
    for (const topic of topics) this.#byTopic.delete(topic);
  }

  #isSelected({ topic, namespace, name }) {
    const { subject } = this.#address;
    if (namespace !== undefined && namespace !== this.#address.namespace) return false;
    return name === undefined || (topic === subject?.kind && name === subject.name);
  }
}
