// A router for Node.js 26 or newer, with no dependencies. It implements ../protocol.md.
//
//     node router.mjs NAMESPACE URL [URL ...]
//
// For each shard key on its standard input, it sends a request to the executor.mjs that owns the
// shard, and prints one JSON line. SHARD_TOKEN and NODE_EXTRA_CA_CERTS work as in executor.mjs.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const [namespace, ...urls] = process.argv.slice(2);
if (urls.length === 0) {
  console.error("Usage: node router.mjs NAMESPACE URL [URL ...]");
  process.exit(2);
}

const owners = new Map(); // shard key -> executor name
const addresses = new Map(); // executor name -> address
let cursor = null;
let waitS = 1;
let nodeIndex = 0;

const backOff = () => sleep(100 + 200 * Math.random());

/** Sends one request. The timeout covers reading the body too. */
async function get(url, headers, timeoutMs) {
  const response = await fetch(url, { headers, signal: AbortSignal.timeout(timeoutMs) });
  return { status: response.status, headers: response.headers, text: await response.text() };
}

/** A proxy's own response, such as a 404 while it has no route, says nothing about the cluster. */
const isFromNode = (status, body) =>
  status < 300 ? typeof body.cursor === "string" : /^[a-z_]+$/.test(body.reason ?? "");

/** Asks a node. Status 0 means no usable response. A failure selects the next node. */
async function askNode(path, query, timeoutMs) {
  const index = nodeIndex;
  const base = urls[index].replace(/\/+$/, ""); // A proxy's URL can have a path.
  const url = new URL(`${base}/v1/namespaces/${encodeURIComponent(namespace)}${path}`);
  url.search = new URLSearchParams(query);
  const token = process.env.SHARD_TOKEN;
  try {
    const authorization = token ? { Authorization: `Bearer ${token}` } : {};
    const { status, headers, text } = await get(url, authorization, timeoutMs);
    const isStale = Number(headers.get("X-Leader-Contact-Seconds")) > 3;
    if (status >= 500 || status === 429 || isStale) nodeIndex = (index + 1) % urls.length;
    const leaseS = Number(headers.get("X-Lease-Seconds"));
    if (leaseS) waitS = Math.max(1, Math.min(30, Math.floor(leaseS / 2)));
    const body = text.startsWith("{") ? JSON.parse(text) : {};
    if (status === 304 || isFromNode(status, body)) return { status, body };
    throw new Error(`status ${status} without a node's body, at ${url}`);
  } catch (error) {
    nodeIndex = (index + 1) % urls.length;
    return { status: 0, body: { detail: String(error.cause ?? error) } };
  }
}

function apply(update) {
  if (update.kind === "snapshot") {
    owners.clear();
    addresses.clear();
  }
  for (const [name, { address }] of Object.entries(update.executors)) addresses.set(name, address);
  for (const [key, [name]] of Object.entries(update.owners)) owners.set(key, name);
  for (const key of [...update.parked, ...update.removed]) owners.delete(key);
  cursor = update.cursor;
}

/** Polls one at a time, so updates arrive in order. The table stays in use while polls fail. */
async function followTable() {
  let hasFailed = false;
  for (;;) {
    const query = cursor ? { after: cursor } : {};
    if (cursor && !hasFailed) query.wait = `${waitS}s`;
    const { status, body } = await askNode("/routing", query, 1000 * (waitS + 2));
    if (status === 200) apply(body);
    hasFailed = status !== 200 && status !== 304;
    if (hasFailed) await backOff();
  }
}

/** Returns the owner's address, or null if a retry can help. A lookup can create the shard. */
async function lookUp(key) {
  const { status, body } = await askNode("/shards/-/owner", { shard: key }, 4000);
  if (status === 200) return body.address;
  if (status === 0 || status === 429 || status >= 500) return null;
  throw new Error(`${body.reason}: ${body.detail}`);
}

/** Sends a request to the shard's owner. It can arrive twice, so it must be safe to repeat. */
async function send(key) {
  const giveUpAt = performance.now() + 30_000;
  let address = addresses.get(owners.get(key)) ?? (await lookUp(key));
  while (performance.now() < giveUpAt) {
    if (address) {
      const url = `http://${address}/?${new URLSearchParams({ shard: key })}`;
      const response = await get(url, {}, 5000).catch(() => null);
      if (response && response.status !== 421) return response;
    }
    await backOff();
    address = (await lookUp(key)) ?? addresses.get(owners.get(key));
  }
  throw new Error("no executor accepted the request within 30 s");
}

followTable();
for await (const key of createInterface({ input: process.stdin })) {
  try {
    const { status, text } = await send(key);
    console.log(JSON.stringify({ key, status, text }));
  } catch (error) {
    console.log(JSON.stringify({ key, error: error.message }));
  }
}
process.stdout.write("", () => process.exit(0));
