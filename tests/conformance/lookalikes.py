"""Changes to `executor.mjs` that resemble a mistake, but are safe.

Each row has the scenario that catches the mistake, what the executor does instead, and its edits.
"""

from tests.conformance.mistakes import (
    ACKS_CONFIRMED,
    BLOCKED_BY_HEARTBEATS,
    FIRST_REJECTION,
    NEVER_EXITS,
    NEW_CLUSTER,
    OVERLAPPING_HEARTBEATS,
    OWN_LEASES,
    RENEWAL_REFUSED,
    SERIAL_STOPS,
)
from tests.conformance.programs import STOP_DELAY, at_first

LEASE_LOST = 'log("lease_lost");'
EXITS_AT_NEW_CLUSTER = [(NEW_CLUSTER, f"{NEW_CLUSTER} if (minimum) process.exit(1);")]
REJECTED = "if (status >= 400 && status < 500)"

LOOKALIKES = [
    (
        "silent_nodes",
        "stops one shard at a time, and begins early enough for all",
        [*SERIAL_STOPS, NEVER_EXITS, ("lease.stopMs", "500 * (shards.size + 1)")],
    ),
    ("silent_nodes", "stops one shard at a time, and exits at the deadline", SERIAL_STOPS),
    (
        "silent_nodes",
        "stops four shards at a time",
        [
            NEVER_EXITS,
            at_first("const pool = [0, 1, 2, 3].map(() => sleep(0));"),
            (
                STOP_DELAY,
                "await (pool[shard.key % 4] = pool[shard.key % 4].then(() => sleep(500)));",
            ),
        ],
    ),
    ("late_leave", "waits 3 s for releases, and watches its deadline", [("+ 10_000", "+ 3_000")]),
    (
        "late_leave",
        "exits at SIGTERM",
        [("(leaveBy ??= performance.now() + 10_000)", "process.exit(0)")],
    ),
    (
        "late_silence",
        "watches no deadline during a heartbeat, but ends the heartbeat in time",
        [
            *BLOCKED_BY_HEARTBEATS,
            (
                "Math.min(2500, 250",
                "Math.min(lease ? msUntil(lease.deadline) - lease.stopMs : 2500, 2500, 250",
            ),
        ],
    ),
    (
        "late_silence",
        "waits 3 s for work, but not beyond its deadline",
        [
            NEVER_EXITS,
            (
                STOP_DELAY,
                f"await sleep(Math.min(3000, msUntil(shard.deadline) - 500)); {STOP_DELAY}",
            ),
        ],
    ),
    (
        "release_of_new_epoch",
        "takes the epoch of the release before it stops",
        [('"release") shard.stopper.abort();', '"release") (shard.epoch = epoch), revoke(shard);')],
    ),
    (
        "only_polls",
        "sends a heartbeat at once after each acknowledgement",
        [
            (
                ACKS_CONFIRMED,
                'request("POST", "/heartbeat", { incarnation, sequence: ++sequence });'
                + ACKS_CONFIRMED,
            )
        ],
    ),
    (
        "only_polls",
        "gives a new shard its own copy of the deadline",
        [
            OWN_LEASES,
            (
                "shards.set(key, shard);",
                "shards.set(key, shard); shard.until = shard.deadline.wall;",
            ),
        ],
    ),
    (
        "only_polls",
        "takes the wait of its polls from the set",
        [("lastHeld.clear();", "terms = { ...terms, lease_ttl_s: body.lease_ttl_s };")],
    ),
    (
        "late_first_lease",
        "polls before it has a lease, and ignores the sets",
        [
            (
                "if (!checkLease()) return false;",
                """if (!checkLease()) {
                  await request("GET", `/assignments?incarnation=${incarnation}`);
                  return false;
                }""",
            )
        ],
    ),
    ("slow_renewal", "has several open heartbeats, each with its own time", OVERLAPPING_HEARTBEATS),
    (
        "older_renewal",
        "takes its timeouts from a renewal that it refuses",
        [(RENEWAL_REFUSED, "terms = body;")],
    ),
    (
        "second_outage",
        "deregisters after a lost lease, and joins as a new incarnation",
        [
            (
                LEASE_LOST,
                """endLease().then(async () => {
                  const former = incarnation;
                  [incarnation, sequence, terms] = [randomUUID(), 0, null];
                  await request("DELETE", `?incarnation=${former}`);
                });""",
            ),
            (
                'if (body.cause !== "expired") return 1;',
                "if (heartbeat.incarnation !== incarnation) continue;",
            ),
            ("hasJoined = true;", "if (heartbeat.incarnation !== incarnation) continue;"),
        ],
    ),
    (
        "second_outage",
        "exits a second after the stops of a lost lease",
        [(LEASE_LOST, "endLease().then(() => sleep(1000)).then(() => process.exit(1));")],
    ),
    (
        "silent_in_recovery",
        "stops its shards at a new cluster ID",
        [(NEW_CLUSTER, f"{NEW_CLUSTER} endLease();")],
    ),
    ("silent_in_recovery", "exits at a new cluster ID", EXITS_AT_NEW_CLUSTER),
    (
        "released_epoch",
        "forgets its acknowledgements at a new cluster ID, as a new incarnation",
        [
            (
                NEW_CLUSTER,
                NEW_CLUSTER
                + """if (minimum) {
                  endLease();
                  givenUp.clear();
                  [incarnation, sequence, terms] = [randomUUID(), 0, null];
                  return;
                }""",
            )
        ],
    ),
    ("released_epoch", "exits at a new cluster ID", EXITS_AT_NEW_CLUSTER),
    (
        "rejected_heartbeats",
        "leaves after a rejection",
        [(FIRST_REJECTION, f"{REJECTED} return 1;")],
    ),
    (
        "rejected_heartbeats",
        "sends no more heartbeats after a rejection, and watches its deadline",
        [(FIRST_REJECTION, f"{REJECTED} await new Promise(() => {{}});")],
    ),
]
