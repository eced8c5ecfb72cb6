// Repeats one request. Each has its own poller, so a slow response delays no other data.
//
// After slow responses the pause grows, to spare the leader.

const SOON_MS = 120; // coalesces the events of one commit into one request

export class Poller {
  #request;
  #everyMs;
  #pauseRatio;
  #signal;
  #timer = 0;
  #isRunning = false;
  #isDue = false;
  #tookMs = 0;

  /**
   * Call `request` now, and again after each pause, until `signal` aborts. It resolves to its error,
   * if any. The pause is `everyMs`, or `pauseRatio` times the time of a response if that is longer.
   */
  constructor(request, { everyMs, pauseRatio = 0 }, signal) {
    [this.#request, this.#everyMs, this.#pauseRatio, this.#signal] = [request, everyMs, pauseRatio, signal];
    this.#schedule(0);
  }

  /** End the pause early, because the data has changed. */
  hurry() {
    if (this.#isDue) return;
    this.#isDue = true;
    if (!this.#isRunning) this.#schedule(SOON_MS);
  }

  #schedule(ms) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => {
      if (!this.#signal.aborted) this.#run();
    }, ms);
  }

  // Long pauses spare a leader for which the request is expensive. One slow response does not show
  // that, so the faster of the last two counts.
  async #run() {
    [this.#isRunning, this.#isDue] = [true, false];
    const startedAt = performance.now();
    const error = await this.#request().catch(reportError);
    const tookMs = error ? 0 : performance.now() - startedAt;
    const pauseMs = Math.max(this.#everyMs, this.#pauseRatio * Math.min(tookMs, this.#tookMs));
    [this.#isRunning, this.#tookMs] = [false, tookMs];
    this.#schedule(Math.max(this.#isDue ? SOON_MS : pauseMs, 1000 * (error?.retryAfterS ?? 0)));
  }
}
