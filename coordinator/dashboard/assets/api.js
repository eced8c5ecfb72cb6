// HTTP client. It uses the node that served the page and fails over to the other nodes.
//
// The token is kept only in memory, so a reload discards it.

const TIMEOUT_MS = 6000; // longer than the leader's 5 s commit timeout
const LOST_FOR_MS = 10000; // an unreachable node is tried last for this long
const LOCAL_URL = "local:"; // what the node behind `local://` advertises
export const CUT_OFF_S = 3; // two election timeouts; after that a node's state may be stale

/** An error response from a node. `atMs` is its time, like that of a body. */
export class ApiError extends Error {
  constructor(status, problem, retryAfterS, atMs) {
    super(problem.detail || problem.title || `status ${status}`);
    this.status = status;
    this.reason = problem.reason || "";
    this.retryAfterS = retryAfterS;
    this.atMs = atMs;
  }
}

/** No node responded. */
export class UnreachableError extends Error {}

/** The base URL that served this page, including a proxy's path prefix. */
export const PAGE_URL = location.origin + location.pathname.replace(/\/[^/]*$/, "");

export class Api {
  token = "";
  /** The base URL of the node in use. */
  url = PAGE_URL;
  onSwitch = () => {};
  #urls = [PAGE_URL];
  #isLocal = false;
  #lostAt = new Map();

  /** Set the nodes' advertised URLs. CORS allows failing over to them only from one of them. */
  setMembers(urls) {
    const others = urls.includes(PAGE_URL) ? urls.filter((url) => url && url !== PAGE_URL) : [];
    this.#urls = [PAGE_URL, ...others];
    this.#isLocal = urls.includes(LOCAL_URL);
  }

  /** Where `shardctl` reaches this cluster. The relay that serves a local node's page is read-only. */
  get endpoint() {
    return this.#isLocal ? `${LOCAL_URL}//` : this.url;
  }

  get hasToken() {
    return this.token !== "";
  }

  get urls() {
    return this.#urls;
  }

  isLost(url) {
    return this.#lostAt.has(url);
  }

  /** GET with failover. Resolves to a body, null if a long poll saw no change, and its times. */
  async get(path, { waitS = 0, signal = null } = {}) {
    for (const url of this.#urlsByPreference()) {
      try {
        const response = await this.getFrom(url, path, { waitS, signal });
        if (this.isLost(this.url)) this.prefer(url); // a late response must not undo a switch
        return response;
      } catch (error) {
        if (error instanceof ApiError || signal?.aborted) throw error;
        this.#lostAt.set(url, Date.now());
      }
    }
    throw new UnreachableError("No coordinator node is reachable");
  }

  /** GET from one node. */
  async getFrom(url, path, { waitS = 0, signal = null } = {}) {
    const sentAtMs = Date.now();
    const deadline = AbortSignal.timeout(TIMEOUT_MS + waitS * 1000);
    const response = await fetch(url + path, {
      signal: signal ? AbortSignal.any([signal, deadline]) : deadline,
      headers: this.token ? { Authorization: `Bearer ${this.token}` } : {},
      cache: "no-store",
      credentials: "omit",
      redirect: "error",
    });
    this.#lostAt.delete(url);
    // The data is as old as the request, plus the time for which the node had not heard from a leader.
    const contactS = Number(response.headers.get("X-Leader-Contact-Seconds"));
    const freshness = { sentAtMs, atMs: sentAtMs - 1000 * contactS, isCutOff: contactS > CUT_OFF_S };
    if (response.status === 304) return { body: null, ...freshness };
    if (!response.ok) {
      const problem = await response.json().catch(() => ({}));
      if (!problem.reason) throw new UnreachableError(`status ${response.status} from a proxy`);
      throw new ApiError(response.status, problem, Number(response.headers.get("Retry-After")) || 0, freshness.atMs);
    }
    return { body: await response.json(), ...freshness };
  }

  /** Send further requests to this node. */
  prefer(url) {
    if (url === this.url) return;
    this.url = url;
    this.onSwitch(url);
  }

  #urlsByPreference() {
    const now = Date.now();
    const isLost = (url) => now - (this.#lostAt.get(url) ?? -LOST_FOR_MS) < LOST_FOR_MS;
    const others = this.#urls.filter((url) => url !== this.url);
    const order = [this.url, ...others];
    return [...order.filter((url) => !isLost(url)), ...order.filter(isLost)];
  }
}
