// An executor for Node.js 18 or newer, with no dependencies. It implements ../protocol.md.
//
//     node executor.mjs NAMESPACE NAME URL [URL ...]
//
// It prints one JSON line per event and leaves on SIGTERM or SIGINT. If the cluster requires a
// token, set SHARD_TOKEN. For a private CA, set NODE_EXTRA_CA_CERTS.

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

const [namespace, name, ...urls] = process.argv.slice(2);
if (urls.length === 0) {
  console.error("Usage: node executor.mjs NAMESPACE NAME URL [URL ...]");
  process.exit(2);
}

const log = (event, fields) => console.log(JSON.stringify({ event, at: Date.now(), ...fields }));

// Replace these with your service's code. They must be synchronous and return quickly.
const startShard = (key, epoch) => log("start", { key, epoch });
const stopShard = (key, epoch) => log("stop", { key, epoch });
const workOnShard = (key, epoch, at) => log("work", { key, epoch, at });

const running = new Map(); // key -> epoch
const lastHeld = new Map(); // key -> epoch, for shards stopped because the lease ended
let givenUp = new Map(); // key -> the "released" or "failed" acknowledgement of its last epoch
let incarnation = randomUUID();
let sequence = 0;
let terms = null; // the last heartbeat response to this incarnation
let lease = null; // its deadline on two clocks, and the minimum cursor
let current = null; // the last accepted assignment set
let leaveBy = null;
let nodeIndex = 0;

/** Sends one request. Status 0 means no usable response. A failure selects the next node. */
async function request(method, path, body, timeoutMs = 2500) {
  const index = nodeIndex;
  const executor = [namespace, "executors", name].map(encodeURIComponent).join("/");
  const headers = body ? { "Content-Type": "application/json" } : {};
  if (process.env.SHARD_TOKEN) headers.Authorization = `Bearer ${process.env.SHARD_TOKEN}`;
  try {
    const response = await fetch(new URL(`/v1/namespaces/${executor}${path}`, urls[index]), {
      method,
      headers,
      body: body && JSON.stringify(body),
      signal: AbortSignal.timeout(Math.ceil(timeoutMs)),
    });
    const { status } = response;
    const isStale = Number(response.headers.get("X-Leader-Contact-Seconds")) > 3;
    if (status >= 500 || status === 429 || isStale) nodeIndex = (index + 1) % urls.length;
    return { status, body: status === 204 || status === 304 ? {} : await response.json() };
  } catch (error) {
    nodeIndex = (index + 1) % urls.length;
    return { status: 0, body: { detail: String(error.cause ?? error) } };
  }
}

const backOff = () => sleep(100 + 200 * Math.random());

function parseCursor(text) {
  const [cluster, revision] = text.split(":");
  return { cluster, revision: Number(revision) };
}

function stop(key) {
  if (running.has(key)) stopShard(key, running.get(key));
  running.delete(key);
}

function endLease() {
  for (const [key, epoch] of running) {
    lastHeld.set(key, epoch);
    stop(key);
  }
  lease = current = null;
}

/** Whether the lease is valid. Stops every shard if it has ended. */
function checkLease() {
  // The monotonic clock can stop while the machine sleeps, and the wall clock can be set back.
  if (lease && (performance.now() >= lease.monotonic || Date.now() >= lease.wall)) {
    log("lease_lost");
    endLease();
  }
  return lease !== null;
}

function renewLease(sent, response) {
  checkLease(); // The old lease may have ended while the request was in flight.
  if (!terms) log("joined", { incarnation });
  terms = response;
  const cursor = parseCursor(response.cursor);
  let minimum = lease?.minimum;
  if (minimum?.cluster !== cursor.cluster) {
    minimum = cursor;
    current = null;
  }
  for (const key of response.not_renewed ?? []) {
    stop(key);
    minimum.revision = Math.max(minimum.revision, cursor.revision);
    current = null;
  }
  const ttlMs = 1000 * response.lease_ttl_s;
  // 0.9, because NTP may slow both of Node's clocks.
  const validMs = 0.9 * ttlMs - Math.min(1000, ttlMs / 10); // Leave time to stop the shards.
  lease = { monotonic: sent.monotonic + validMs, wall: sent.wall + validMs, minimum };
}

/** Renews the lease until the executor has to exit. Returns the exit status. */
async function sendHeartbeats() {
  while (leaveBy === null || (running.size > 0 && performance.now() < leaveBy)) {
    checkLease();
    const sent = { monotonic: performance.now(), wall: Date.now() };
    const heartbeat = {
      incarnation,
      sequence: ++sequence,
      joining: terms === null,
      status: leaveBy === null ? "active" : "leaving",
      host: hostname(),
      shards: Object.fromEntries([...running].map(([key, epoch]) => [key, { epoch }])),
      last_held: Object.fromEntries(lastHeld),
      lease_ttl_s: terms?.lease_ttl_s,
    };
    const timeoutMs = Math.min(2500, 250 * (terms?.lease_ttl_s ?? 10));
    const { status, body } = await request("POST", "/heartbeat", heartbeat, timeoutMs);
    if (status === 200) {
      renewLease(sent, body);
      const dueAt = sent.monotonic + 1000 * body.heartbeat_interval_s;
      await sleep(Math.max(0, dueAt - performance.now()));
    } else if (body.reason === "incarnation_closed") {
      log("closed", { cause: body.cause });
      endLease();
      if (body.cause !== "expired") return 1;
      [incarnation, sequence, terms] = [randomUUID(), 0, null];
    } else {
      log("heartbeat_failed", { status, detail: body.detail });
      if (!terms && [401, 403, 404, 422].includes(status)) return 1;
      await backOff();
    }
  }
  return 0;
}

/** Starts and stops shards to match an assignment set. Returns the acknowledgements to send. */
function reconcile(assignments) {
  const wanted = new Set(assignments.filter((a) => a.state === "run").map((a) => a.key));
  for (const key of running.keys()) if (!wanted.has(key)) stop(key);
  lastHeld.clear();
  const acks = [];
  for (const { key, epoch, state } of assignments) {
    if (state === "release") acks.push({ kind: "released", key, epoch });
    else if (state === "prepare") acks.push({ kind: "prepared", key, epoch });
    else if (givenUp.get(key)?.epoch === epoch) acks.push(givenUp.get(key));
    else if (running.has(key)) running.set(key, epoch);
    else if (leaveBy === null && checkLease()) {
      try {
        startShard(key, epoch);
        running.set(key, epoch);
      } catch (error) {
        acks.push({ kind: "failed", key, epoch, error: [...String(error)].slice(0, 200).join("") });
      }
    }
  }
  givenUp = new Map(acks.filter((ack) => ack.kind !== "prepared").map((ack) => [ack.key, ack]));
  return acks;
}

async function sendAcks(sender, acks) {
  for (let first = 0; first < acks.length; first += 200) {
    const body = { incarnation: sender, released: [], prepared: [], failed: [] };
    for (const { kind, ...ack } of acks.slice(first, first + 200)) body[kind].push(ack);
    if ((await request("POST", "/acks", body)).status !== 200) return false;
  }
  return true;
}

/** Polls once and applies the result. Returns false if the set must be fetched again. */
async function pollAssignments() {
  const sender = incarnation;
  const query = new URLSearchParams(current ? { after: current.cursor, wait: "5s" } : {});
  query.set("incarnation", sender);
  const { status, body } = await request("GET", `/assignments?${query}`, undefined, 7000);
  if (!checkLease() || sender !== incarnation) return false;
  if (status !== 200) return status === 304;
  const cursor = parseCursor(body.cursor);
  const { minimum } = lease;
  if (cursor.cluster !== minimum.cluster || cursor.revision < minimum.revision) return false;
  lease.minimum = cursor;
  current = body;
  return sendAcks(sender, reconcile(body.assignments));
}

async function followAssignments() {
  for (;;) {
    if (checkLease() && (await pollAssignments())) continue;
    current = null;
    await backOff();
  }
}

for (const signal of ["SIGTERM", "SIGINT"]) {
  process.on(signal, () => (leaveBy ??= performance.now() + 10_000));
}
setInterval(() => {
  for (const [key, epoch] of running) {
    const at = Date.now();
    if (checkLease()) workOnShard(key, epoch, at);
  }
}, 200);
followAssignments();
const exitStatus = await sendHeartbeats();
endLease();
await request("DELETE", `?incarnation=${incarnation}`);
process.stdout.write("", () => process.exit(exitStatus));
