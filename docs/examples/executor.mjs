// An executor for Node.js 26 or newer, with no dependencies. It implements ../protocol.md.
//
//     node executor.mjs NAMESPACE NAME URL [URL ...]
//
// It prints one JSON line per event, serves the requests of router.mjs, and leaves on SIGTERM or
// SIGINT. Set SHARD_HOST to an address that routers can reach (default: 127.0.0.1). If the cluster
// requires a token, set SHARD_TOKEN. For a private CA, set NODE_EXTRA_CA_CERTS.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

const [namespace, name, ...urls] = process.argv.slice(2);
if (urls.length === 0) {
  console.error("Usage: node executor.mjs NAMESPACE NAME URL [URL ...]");
  process.exit(2);
}

const log = (event, fields) => console.log(JSON.stringify({ event, at: Date.now(), ...fields }));

// Replace the next three functions and the server with your service's code. Check `isOwned(shard)`
// before each write, and pass `shard.epoch` to the store. Do not block the event loop.

/** Loads the shard. `shard.signal` is aborted when the shard must stop. */
async function startShard(shard) {
  log("start", { key: shard.key, epoch: shard.epoch });
}

/** Awaits the shard's running work and saves it. Also called after a start that threw. */
async function stopShard(shard) {
  log("stop", { key: shard.key, epoch: shard.epoch, may_save: isOwned(shard) });
}

function doPeriodicWork() {
  for (const shard of shards.values()) {
    const at = Date.now();
    if (mayServe(shard)) log("work", { key: shard.key, epoch: shard.epoch, at });
  }
}

const server = createServer((incoming, response) => {
  const shard = shards.get(new URLSearchParams(incoming.url.split("?")[1]).get("shard"));
  if (shard && mayServe(shard)) response.end(`${name} served ${shard.key}`);
  else response.writeHead(421).end(); // The router looks up the owner again.
});

const EXPIRED = { monotonic: -Infinity, wall: -Infinity };
const GIVEN_UP_MAX = 65_536;

const shards = new Map(); // key -> a shard that is starting, running or stopping
const lastHeld = new Map(); // key -> epoch, for shards stopped because the lease ended
const givenUp = new Map(); // key -> its last "released" or "failed" acknowledgement
const unsentAcks = new Map(); // kind and key -> acknowledgement
let incarnation = randomUUID();
let sequence = 0;
let terms = null; // the last heartbeat response to this incarnation
let lease = null; // its deadline, the time reserved for stops, and the minimum cursor
let current = null; // the last accepted assignment set
let leaveBy = null;
let nodeIndex = 0;

/** Sends one request. Status 0 means no usable response. A failure selects the next node. */
async function request(method, path, body, timeoutMs = 2500) {
  const index = nodeIndex;
  const executor = [namespace, "executors", name].map(encodeURIComponent).join("/");
  const headers = body ? { "Content-Type": "application/json" } : {};
  if (process.env.SHARD_TOKEN) headers.Authorization = `Bearer ${process.env.SHARD_TOKEN}`;
  const signal = AbortSignal.timeout(Math.ceil(timeoutMs)); // It covers reading the body too.
  try {
    const url = `${urls[index].replace(/\/+$/, "")}/v1/namespaces/${executor}${path}`;
    const options = { method, headers, body: JSON.stringify(body), signal };
    const response = await fetch(url, options);
    const { status } = response;
    const isStale = Number(response.headers.get("X-Leader-Contact-Seconds")) > 3;
    if (status >= 500 || status === 429 || isStale) nodeIndex = (index + 1) % urls.length;
    if (status === 204 || status === 304) return { status, body: {} };
    const result = await response.json().catch(() => null);
    if (isFromNode(status, result)) return { status, body: result };
    throw new Error(`status ${status} without a node's body, at ${url}`);
  } catch (error) {
    nodeIndex = (index + 1) % urls.length;
    return { status: 0, body: { detail: String(error.cause ?? error) } };
  }
}

/** A proxy's own response, such as a 404 while it has no route, says nothing about the cluster. */
const isFromNode = (status, body) =>
  status < 300 ? typeof body?.cursor === "string" : /^[a-z_]+$/.test(body?.reason ?? "");

const backOff = () => sleep(100 + 200 * Math.random());

function parseCursor(text) {
  const [cluster, revision] = text.split(":");
  return { cluster, revision: Number(revision) };
}

const isOlder = (a, b) => a.cluster === b?.cluster && a.revision < b.revision;

/** The monotonic clock can stop while the machine sleeps, and the wall clock can be set back. */
function msUntil(deadline) {
  return Math.min(deadline.monotonic - performance.now(), deadline.wall - Date.now());
}

/** Whether no other executor can own the shard yet. It can be true during the shard's stop. */
const isOwned = (shard) => msUntil(shard.deadline) > 0;

/** Whether the shard may begin new work. */
const mayServe = (shard) => checkLease() && shard.isStarted && !shard.signal.aborted;

function start(key, epoch) {
  const stopper = new AbortController();
  const shard = { key, epoch, deadline: lease.deadline, stopper, signal: stopper.signal };
  shards.set(key, shard);
  shard.stopped = runHooks(shard);
}

/** Starts the shard, and stops it once it is told to. Its hooks never overlap. */
async function runHooks(shard) {
  const { key, signal } = shard;
  // A node rejects half of a surrogate pair, which the round trip through UTF-8 replaces.
  const describe = (error) => Buffer.from(String(error).slice(0, 200)).toString();
  let startError = null;
  try {
    await startShard(shard);
    shard.isStarted = true;
    if (!signal.aborted) await once(signal, "abort");
  } catch (error) {
    if (!signal.aborted) startError = describe(error);
    shard.stopper.abort();
  }
  const { epoch } = shard;
  try {
    await stopShard(shard);
  } catch (error) {
    const report = { kind: "failed_stops", key, epoch, cause: "error", error: describe(error) };
    log("stop_failed", report);
    if (terms.release_timeout_s) acknowledge(report);
  }
  clearTimeout(shard.exitTimer);
  shard.deadline = EXPIRED;
  shards.delete(key);
  if (startError !== null) giveUp({ kind: "failed", key, epoch, error: startError });
  reconcile(key);
}

/** Stops a shard that can get another owner at `deadline`, whether or not its hooks have ended. */
function revoke(shard, deadline = shard.deadline) {
  shard.deadline = deadline;
  shard.stopper.abort();
  if (shard.exitTimer) return;
  // A promise cannot be cancelled, so only an exit ends a hook that hangs. After a process pause
  // the deadline has already passed: `isOwned` is false, and the hook gets a second to clean up.
  const leftMs = msUntil(deadline);
  shard.exitTimer = setTimeout(exitForHungHook, leftMs > 0 ? leftMs : 1000, shard.key);
}

function exitForHungHook(key) {
  log("hook_hung", { key });
  process.exit(1);
}

/** Revokes every shard. Returns a promise that they have stopped. */
function endLease(deadline) {
  lease = current = null;
  for (const shard of shards.values()) {
    lastHeld.set(shard.key, shard.epoch);
    revoke(shard, deadline);
  }
  return Promise.all(shards.values().map((shard) => shard.stopped));
}

/** Whether the lease is valid. Stops every shard if it is about to end. */
function checkLease() {
  if (lease && msUntil(lease.deadline) <= lease.stopMs) {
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
    if (shards.has(key)) revoke(shards.get(key));
    if (isOlder(minimum, cursor)) minimum = cursor;
    current = null;
  }
  const ttlMs = 1000 * response.lease_ttl_s;
  const validMs = 0.9 * ttlMs; // NTP may slow both of Node's clocks.
  const deadline = { monotonic: sent.monotonic + validMs, wall: sent.wall + validMs };
  lease = { deadline, stopMs: Math.min(1000, ttlMs / 10), minimum };
  for (const shard of shards.values()) {
    if (!shard.exitTimer) shard.deadline = deadline; // A revoked shard keeps its old deadline.
  }
}

function hasLeft() {
  if (leaveBy === null) return false;
  return shards.size === 0 || terms?.can_hand_off === false || performance.now() >= leaveBy;
}

/** Renews the lease until the executor has to exit. Returns the exit status. */
async function sendHeartbeats(address) {
  let hasJoined = false;
  while (!hasLeft()) {
    checkLease();
    const sent = { monotonic: performance.now(), wall: Date.now(), minimum: lease?.minimum };
    const heartbeat = {
      incarnation,
      sequence: ++sequence,
      joining: terms === null,
      status: leaveBy === null ? "active" : "leaving",
      host: hostname(),
      address,
      shards: Object.fromEntries([...shards].map(([key, { epoch }]) => [key, { epoch }])),
      last_held: Object.fromEntries([...lastHeld].filter(([key]) => !shards.has(key))),
      lease_ttl_s: terms?.lease_ttl_s,
    };
    const timeoutMs = Math.min(2500, 250 * (terms?.lease_ttl_s ?? 10));
    const { status, body } = await request("POST", "/heartbeat", heartbeat, timeoutMs);
    if (status === 200 && isOlder(parseCursor(body.cursor), sent.minimum)) {
      // This leader does not know all our assignments, so its lease does not protect them.
      log("renewal_refused", { cursor: body.cursor });
      await backOff();
    } else if (status === 200) {
      hasJoined = true;
      renewLease(sent, body);
      const dueAt = sent.monotonic + 1000 * body.heartbeat_interval_s;
      await sleep(Math.max(0, dueAt - performance.now()));
    } else if (body.reason === "incarnation_closed") {
      log("closed", { cause: body.cause });
      if (body.cause !== "expired") return 1;
      await endLease(EXPIRED);
      [incarnation, sequence, terms] = [randomUUID(), 0, null];
      for (const [id, { kind }] of unsentAcks) if (kind !== "failed_stops") unsentAcks.delete(id);
    } else {
      log("heartbeat_failed", { status, detail: body.detail });
      if (!hasJoined && [401, 403, 404, 422].includes(status)) return 1;
      await backOff();
    }
  }
  return 0;
}

/** Takes the next step for one key. Called for each new set, and when the key's stop has ended. */
function reconcile(key) {
  if (!checkLease() || !current) return;
  const shard = shards.get(key);
  const { epoch, state } = current.entries.get(key) ?? {};
  if (shard) {
    if (!state || state === "prepare" || epoch < shard.epoch) revoke(shard, EXPIRED);
    else if (state === "release") shard.stopper.abort();
    else if (!shard.signal.aborted) shard.epoch = epoch;
  } else if (state === "release") {
    giveUp({ kind: "released", key, epoch });
  } else if (state === "prepare") {
    acknowledge({ kind: "prepared", key, epoch });
  } else if (state === "run") {
    const earlier = givenUp.get(key);
    if (earlier && epoch <= earlier.epoch) acknowledge(earlier);
    else if (leaveBy === null) start(key, epoch);
  }
}

/** Acknowledges an epoch that must never start again. */
function giveUp(ack) {
  givenUp.delete(ack.key); // A Map keeps its keys in the order of their first insertion.
  givenUp.set(ack.key, ack);
  if (givenUp.size > GIVEN_UP_MAX) givenUp.delete(givenUp.keys().next().value);
  acknowledge(ack);
}

const acknowledge = (ack) => unsentAcks.set(`${ack.kind} ${ack.key}`, ack);

/** Sends one batch. Returns false if there was none, or if it must be sent again. */
async function sendAcks() {
  if (unsentAcks.size === 0) return false;
  const batch = unsentAcks.entries().take(200).toArray();
  const body = { incarnation };
  for (const [, { kind, ...ack }] of batch) (body[kind] ??= []).push(ack);
  if ((await request("POST", "/acks", body)).status !== 200) return false;
  for (const [id, ack] of batch) if (unsentAcks.get(id) === ack) unsentAcks.delete(id);
  return true;
}

/** Polls once and applies the result. Returns false after a failure or an outdated set. */
async function pollAssignments() {
  if (!checkLease()) return false;
  const sender = incarnation;
  const waitS = Math.max(1, Math.min(5, Math.floor(terms.lease_ttl_s / 2)));
  const query = new URLSearchParams(current ? { after: current.cursor, wait: `${waitS}s` } : {});
  query.set("incarnation", sender);
  const timeoutMs = 1000 * (waitS + 2);
  const { status, body } = await request("GET", `/assignments?${query}`, undefined, timeoutMs);
  if (!checkLease() || sender !== incarnation) return false;
  if (status !== 200) return status === 304;
  const cursor = parseCursor(body.cursor);
  if (cursor.cluster !== lease.minimum.cluster || isOlder(cursor, lease.minimum)) {
    nodeIndex = (nodeIndex + 1) % urls.length;
    return false;
  }
  lease.minimum = cursor;
  const entries = new Map(body.assignments.map((entry) => [entry.key, entry]));
  current = { cursor: body.cursor, entries };
  lastHeld.clear();
  for (const key of new Set([...shards.keys(), ...entries.keys()])) reconcile(key);
  return true;
}

async function repeat(step) {
  for (;;) if (!(await step())) await backOff();
}

for (const signal of ["SIGTERM", "SIGINT"]) {
  process.on(signal, () => (leaveBy ??= performance.now() + 10_000));
}
const host = process.env.SHARD_HOST ?? "127.0.0.1";
await once(server.listen(0, host), "listening");
setInterval(checkLease, 50);
setInterval(doPeriodicWork, 200);
repeat(pollAssignments);
repeat(sendAcks);
const urlHost = host.includes(":") ? `[${host}]` : host;
const exitStatus = await sendHeartbeats(`${urlHost}:${server.address().port}`);
await endLease(); // Deregistering frees the shards at once.
while (await sendAcks());
await request("DELETE", `?incarnation=${incarnation}`);
process.stdout.write("", () => process.exit(exitStatus));
