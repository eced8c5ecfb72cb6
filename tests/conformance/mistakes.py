"""Mistakes to plant in `executor.mjs`.

Each row has the scenario, what the mistake is, its edits, and words that the report must have.
"""

from tests.conformance.programs import FORGETS_STOPPING, START_LINE, STOP_DELAY, at_first

NOW = "{ monotonic: performance.now(), wall: Date.now() }"
IS_ENDING = "msUntil(lease.deadline) <= lease.stopMs"
COUNTS_FROM_RESPONSE = [("renewLease(sent, body);", f"renewLease({NOW}, body);")]
NO_MARGIN = [("0.9 * ttlMs", "0.99 * ttlMs"), ("Math.min(1000, ttlMs / 10)", "0")]
KEEPS_FIRST_MINIMUM = [
    ("{\n    minimum = cursor;", "{\n    minimum = globalThis.first ??= cursor;")
]
COMPARES_TEXT = [("revision: Number(revision)", "revision")]
DEREGISTERS_EARLY = [("await endLease(); //", "endLease(); //")]
FORGETS_STARTING = [
    (START_LINE, f"await sleep(1000); {START_LINE}"),
    ("if (shard) {", 'if (shard && (shard.isStarted || state !== "release")) {'),
]
HEARTBEAT_FAILED = 'log("heartbeat_failed", { status, detail: body.detail });'
ACKS_CONFIRMED = "for (const [id, ack] of batch)"
NEVER_EXITS = ("process.exit(1);", "")
KEEPS_SEND_TIME = ("terms = response;", "terms = { ...response, sent };")
TAKES_LENGTH = "renewLease(terms.sent, { ...terms, lease_ttl_s: body.lease_ttl_s });"
NEW_CLUSTER = "if (minimum?.cluster !== cursor.cluster) {"
RENEWAL_REFUSED = 'log("renewal_refused", { cursor: body.cursor });'
FIRST_REJECTION = "if (!hasJoined && [401, 403, 404, 422].includes(status)) return 1;"
OVERLAPPING_HEARTBEATS = [
    ("Math.min(2500, 250 *", "Math.min(5000, 500 *"),
    (
        "repeat(sendAcks);",
        "repeat(sendAcks); for (const n of [1, 2, 3]) sleep(n * 1300).then(beat);",
    ),
    at_first('const beat = () => sendHeartbeats("");'),
]
SERIAL_STOPS = [
    at_first("let stops = sleep(0);"),
    (STOP_DELAY, "await (stops = stops.then(() => sleep(500)));"),
]
WHOLE_LEASE = "shard.until = Date.now() + 8000;"
OWN_LEASES = (
    "revoke(shard, deadline);",
    "setTimeout(revoke, (shard.until ?? 0) - Date.now(), shard, deadline);",
)


def blind_during(wait):
    """The edits with which the example checks no deadline during this `await`."""
    return [
        at_first("let isBlind = false;"),
        (wait, f"((isBlind = true), {wait}.finally(() => (isBlind = false)))"),
        (IS_ENDING, f"!isBlind && {IS_ENDING}"),
    ]


BLOCKED_BY_HEARTBEATS = blind_during('await request("POST", "/heartbeat", heartbeat, timeoutMs)')

# The keys are the events of coordinator/conformance/deadline_events.py.
AT_EVENTS = {
    "Your process starts, and no heartbeat has succeeded yet": [
        (
            "late_first_lease",
            "begins with the default lease",
            [
                (
                    "const urlHost =",
                    f'renewLease({NOW}, {{ cursor: ":0", lease_ttl_s: 10 }}); const urlHost =',
                ),
                ("joining: terms === null,", "joining: !hasJoined,"),
                ("lease_ttl_s: terms?.lease_ttl_s,", ""),
                ("cursor.cluster !== lease.minimum.cluster || ", ""),
                NEVER_EXITS,
            ],
            "after its lease had ended",
        )
    ],
    "You send a heartbeat, or it times out": [
        (
            "silent_nodes",
            "renews when it sends",
            [("const heartbeat = {", "if (lease) renewLease(sent, terms);\nconst heartbeat = {")],
            "after the next owner",
        ),
        (
            "silent_nodes",
            "counts from the first timeout",
            [
                (
                    HEARTBEAT_FAILED,
                    f"if (lease && !terms.late) renewLease({NOW}, {{ ...terms, late: 1 }});",
                )
            ],
            "after the next owner",
        ),
    ],
    "A heartbeat's 200 arrives late": [
        (
            "slow_renewal",
            "counts from the response",
            [*COUNTS_FROM_RESPONSE, ("0.9 *", "0.99 *")],
            "ran",
        ),
        ("late_first_lease", "counts from the response", COUNTS_FROM_RESPONSE, "started shard 0"),
    ],
    "A 200 arrives after you have sent the next heartbeat": [
        (
            "slow_renewal",
            "counts from the latest of its open heartbeats",
            [
                *OVERLAPPING_HEARTBEATS,
                at_first("let latest;"),
                ("const heartbeat = {", "latest = sent;\nconst heartbeat = {"),
                ("renewLease(sent, body);", "renewLease(latest, body);"),
            ],
            "after the next owner",
        )
    ],
    "A proxy responds with 200": [
        (
            "proxy_responses",
            "takes any JSON for a renewal",
            [
                (
                    ".catch(() => null);",
                    '.then((b) => (path === "/heartbeat" ? { ...terms, ...b } : b));',
                )
            ],
            "after the next owner",
        )
    ],
    "A heartbeat gets an error": [
        (
            "error_responses",
            "takes a stale sequence for a renewal",
            [
                (
                    'log("heartbeat_failed",',
                    'if (status === 409) renewLease(sent, terms);\nlog("failed",',
                )
            ],
            "after the next owner",
        ),
        (
            "evicted",
            "takes a closed incarnation for a renewal",
            [
                (
                    'log("closed", { cause: body.cause });',
                    "renewLease(sent, terms); await backOff(); continue;",
                )
            ],
            "had not printed",
        ),
    ],
    "A poll gets 200 or 304": [
        (
            "only_polls",
            "renews with each set",
            [("lastHeld.clear();", f"renewLease({NOW}, terms);")],
            "after the next owner",
        ),
        (
            "only_polls",
            "renews with each 304",
            [("return status === 304;", f"return status === 304 && !renewLease({NOW}, terms);")],
            "after the next owner",
        ),
    ],
    "A poll's response has a longer `lease_ttl_s` or `X-Lease-Seconds`": [
        (
            "only_polls",
            "takes the length from a header",
            [
                KEEPS_SEND_TIME,
                (
                    "const { status } = response;",
                    """const { status, headers: got } = response;
                    const lease_ttl_s = Number(got.get("X-Lease-Seconds"));
                    if (lease && lease_ttl_s) renewLease(terms.sent, { ...terms, lease_ttl_s });""",
                ),
            ],
            "after the next owner",
        ),
        (
            "only_polls",
            "takes the length from a set",
            [
                KEEPS_SEND_TIME,
                ("lastHeld.clear();", TAKES_LENGTH),
            ],
            "after the next owner",
        ),
    ],
    "An acknowledgement gets 200": [
        (
            "only_polls",
            "renews with each acknowledgement",
            [(ACKS_CONFIRMED, f"if (lease) renewLease({NOW}, terms);\n{ACKS_CONFIRMED}")],
            "after the next owner",
        )
    ],
    "A shard starts": [
        (
            "only_polls",
            "gives a new shard a whole lease",
            [OWN_LEASES, ("shards.set(key, shard);", f"shards.set(key, shard); {WHOLE_LEASE}")],
            "shard 1",
        )
    ],
    "A shard's epoch rises": [
        (
            "only_polls",
            "gives a new epoch a whole lease",
            [
                OWN_LEASES,
                (
                    "shard.epoch = epoch;",
                    f"if (epoch > shard.epoch) {{ shard.epoch = epoch; {WHOLE_LEASE} }}",
                ),
            ],
            "shard 0",
        )
    ],
    "A renewal has a shorter `lease_ttl_s`": [
        (
            "shorter_lease",
            "assumes the default lease",
            [("1000 * response.lease_ttl_s", "10_000")],
            "after the next owner",
        )
    ],
    "A renewal has an older revision than your set": [
        (
            "older_renewal",
            "compares with the last heartbeat",
            [("minimum: lease?.minimum }", "minimum: terms && parseCursor(terms.cursor) }")],
            "after the next owner",
        ),
        (
            "older_renewal",
            "compares revisions as text",
            COMPARES_TEXT,
            "after the next owner",
        ),
        (
            "older_renewal",
            "takes the length from a renewal that it refuses",
            [
                KEEPS_SEND_TIME,
                (RENEWAL_REFUSED, f"if (lease) {TAKES_LENGTH}"),
            ],
            "after the next owner",
        ),
    ],
    "A renewal has a new cluster ID": [
        (
            "silent_in_recovery",
            "gives the new cluster a lease to recover",
            [
                ("let minimum = lease?.minimum;", "const old = lease?.minimum; let minimum = old;"),
                ("0.9 * ttlMs", "(old && old.cluster !== cursor.cluster ? 1.9 : 0.9) * ttlMs"),
            ],
            "had not printed",
        )
    ],
    "A renewal lists a shard in `not_renewed`, or no longer does": [
        (
            "not_renewed",
            "reads only the first key",
            [("response.not_renewed ?? []", "response.not_renewed?.slice(0, 1) ?? []")],
            'had not printed "stop 1"',
        ),
        (
            "not_renewed",
            "extends the deadline once the key is no longer listed",
            [
                ("if (shards.has(key)) revoke(shards.get(key));", ""),
                ("if (!shard.exitTimer)", "if (!response.not_renewed?.includes(shard.key))"),
                ("(checkLease, 50)", "(() => shards.forEach((s) => isOwned(s) || revoke(s)), 50)"),
            ],
            "had not printed",
        ),
    ],
    "A renewal arrives after the deadline": [
        (
            "renewal_after_pause",
            "lets a renewal end the grace after a pause",
            [
                (IS_ENDING, f"{IS_ENDING} && Date.now() - (lease.lateAt ??= Date.now()) > 1500"),
                ("Math.min(1000, ttlMs / 10)", "0"),
            ],
            "after its pause",
        )
    ],
    "Your process resumes after a pause": [
        (
            "pause",
            "counts ticks",
            [
                at_first(
                    "let t = 0; setInterval(() => (t += 50), 50);"
                    "performance.now = Date.now = () => t;"
                )
            ],
            "after its pause",
        )
    ],
    "You wait for a heartbeat's response": [
        (
            "late_silence",
            "watches no deadline during a heartbeat",
            BLOCKED_BY_HEARTBEATS,
            "It ran shard 0",
        )
    ],
    "You wait for a poll's response": [
        (
            "silent_nodes",
            "watches no deadline during a poll",
            [
                *blind_during(
                    'await request("GET", `/assignments?${query}`, undefined, timeoutMs)'
                ),
                ("(waitS + 2)", "(waitS + 10)"),
            ],
            "after the next owner",
        )
    ],
    "You wait for a response's body": [
        (
            "stalled_body",
            "watches no deadline while it reads a body",
            [
                ("JSON.stringify(body), signal }", "JSON.stringify(body) }"),
                ("const result = await", "reads += 1;\nconst result = await"),
                ("if (isFromNode(status, result))", "reads -= 1;\nif (isFromNode(status, result))"),
                (IS_ENDING, f"!reads && {IS_ENDING}"),
                at_first("let reads = 0;"),
            ],
            "had not printed",
        )
    ],
    "You wait before a retry": [
        (
            "error_responses",
            "watches no deadline during Retry-After",
            [
                (HEARTBEAT_FAILED, "if (status === 429) await sleep(30_000);"),
                *blind_during("await sleep(30_000)"),
            ],
            "had not printed",
        )
    ],
    "You have given up after an error, such as 401": [
        (
            "rejected_heartbeats",
            "ends its loops, but not its shards",
            [
                (FIRST_REJECTION, "if (status === 401) await new Promise(() => {});"),
                *blind_during("await new Promise(() => {})"),
            ],
            "had not printed",
        )
    ],
    "You have discarded your set, and wait for a new one": [
        (
            "silent_in_recovery",
            "watches no deadline without a set",
            [(IS_ENDING, f"(current || !shards.size) && {IS_ENDING}")],
            "had not printed",
        )
    ],
    "You run under a lease that you had lost before": [
        (
            "second_outage",
            "watches only its first lease",
            [
                ('log("lease_lost");', "globalThis.hasFired = true;"),
                (IS_ENDING, f"!globalThis.hasFired && {IS_ENDING}"),
            ],
            "had not printed",
        )
    ],
    "You retry an acknowledgement": [
        (
            "silent_in_release",
            "watches no deadline while it acknowledges",
            [(IS_ENDING, f"!unsentAcks.size && {IS_ENDING}")],
            'had not printed "stop 1"',
        )
    ],
    "You wait for running work after a `release`": [
        (
            "late_silence",
            "waits 3 s for work, whatever the deadline",
            [
                NEVER_EXITS,
                ('"release") shard.stopper.abort();', '"release") shard.stopper.abort("release");'),
                (STOP_DELAY, 'await sleep(shard.signal.reason === "release" ? 3500 : 500);'),
            ],
            "It ran shard 1",
        )
    ],
    "You wait for releases after SIGTERM": [
        (
            "silent_in_leave",
            "watches no deadline while it leaves",
            [(IS_ENDING, f"!leaveBy && {IS_ENDING}"), ("+ 10_000", "+ 20_000")],
            "had not printed",
        ),
        (
            "late_leave",
            "watches no deadline while it leaves for 3 s",
            [(IS_ENDING, f"!leaveBy && {IS_ENDING}"), ("+ 10_000", "+ 3_000")],
            "It ran shard 0",
        ),
    ],
    "You wait for another shard's stop": [
        (
            "silent_nodes",
            "begins its stops at the deadline, one at a time",
            [*NO_MARGIN, (STOP_DELAY, "await sleep(500 * (1 + Number(shard.key)));")],
            "It ran shard",
        ),
        (
            "silent_nodes",
            "begins its stops 2 s early, one at a time",
            [*SERIAL_STOPS, NEVER_EXITS],
            "It ran shard",
        ),
    ],
    "You exit, and shutdown hooks run first": [
        (
            "silent_nodes",
            "exits 3 s after it has lost the lease",
            [('log("lease_lost");', "setTimeout(process.exit, 3000); return true;")],
            "It ran shard",
        )
    ],
}
OTHERS = [
    (
        "silent_nodes",
        "deregisters as its stops begin",
        [('log("lease_lost");', 'request("DELETE", `?incarnation=${incarnation}`);')],
        "after it had deregistered",
    ),
    (
        "set_before_not_renewed",
        "keeps its minimum",
        [("if (isOlder(minimum, cursor)) minimum = cursor;", "")],
        "after the next owner",
    ),
    ("older_set", "keeps its minimum", [("lease.minimum = cursor;", "")], "started shard 0"),
    ("older_set", "compares revisions as text", COMPARES_TEXT, "started shard 0"),
    (
        "other_cluster",
        "ignores the cluster ID",
        [("cursor.cluster !== lease.minimum.cluster || ", "")],
        "started shard 0",
    ),
    ("restored_lease", "keeps its first minimum", KEEPS_FIRST_MINIMUM, "started shard 0"),
    ("rejoin", "keeps its first minimum", KEEPS_FIRST_MINIMUM, "started shard 0"),
    (
        "release",
        "does not wait for the stop",
        [("await stopShard(shard);", "stopShard(shard);")],
        "after it had acknowledged `released`",
    ),
    (
        "release",
        "takes a stopping shard for a stopped one",
        FORGETS_STOPPING,
        "after it had acknowledged `released`",
    ),
    (
        "release_in_stop",
        "takes a stopping shard for a stopped one",
        FORGETS_STOPPING,
        "acknowledged",
    ),
    (
        "release_in_start",
        "takes a starting shard for one that is not running",
        FORGETS_STARTING,
        "started shard 0 after it had acknowledged",
    ),
    (
        "release_of_new_epoch",
        "looks shards up by key and epoch",
        [("if (shard) {", 'if (shard && (state !== "release" || epoch === shard.epoch)) {')],
        "after it had acknowledged `released`",
    ),
    ("leave", "does not wait for the stops", DEREGISTERS_EARLY, "after it had deregistered"),
    ("evicted", "does not wait for the stops", DEREGISTERS_EARLY, "after it had deregistered"),
    ("superseded", "does not wait for the stops", DEREGISTERS_EARLY, "after it had deregistered"),
    (
        "superseded",
        "joins again",
        [('if (body.cause !== "expired") return 1;', "")],
        "joined again",
    ),
    (
        "unconfirmed_release",
        "remembers only confirmed acknowledgements",
        [("if (earlier && epoch", "if (earlier && !unsentAcks.size && epoch")],
        "started shard 0",
    ),
    (
        "released_epoch",
        "forgets an acknowledgement once it is sent",
        [("for (const [id, ack] of batch)", "givenUp.clear();\nfor (const [id, ack] of batch)")],
        "started shard 0",
    ),
    (
        "released_epoch",
        "forgets its acknowledgements at a new cluster ID",
        [(NEW_CLUSTER, f"{NEW_CLUSTER} if (minimum) givenUp.clear();")],
        "started shard 0",
    ),
    (
        "released_before_loss",
        "forgets its acknowledgements with the lease",
        [('log("lease_lost");', "givenUp.clear();")],
        "started shard 0",
    ),
    (
        "restart",
        "uses its name as its incarnation",
        [("let incarnation = randomUUID();", "let incarnation = name;")],
        "Both processes",
    ),
    (
        "same_name",
        "takes a file for a proof",
        [
            at_first('import fs from "node:fs";'),
            (
                "let sequence = 0;",
                """let sequence = 0;
                const file = `${process.env.TMPDIR}/${name}`;
                const former = fs.existsSync(file) ? fs.readFileSync(file, "utf8") : undefined;
                fs.writeFileSync(file, incarnation);""",
            ),
            ("joining: terms === null,", "joining: !terms, predecessor_dead: former,"),
        ],
        "after the second process",
    ),
    (
        "unlisted_shard",
        "looks only at the set's entries",
        [("new Set([...shards.keys(), ...entries.keys()])", "entries.keys()")],
        "after a set had removed it",
    ),
    (
        "prepare",
        "starts the shard",
        [('acknowledge({ kind: "prepared", key, epoch });', "start(key, epoch);")],
        "started shard 0",
    ),
    (
        "new_epoch",
        "starts during a stop",
        [("if (shard) {", 'if (shard && !(shard.signal.aborted && state === "run")) {')],
        "a second time",
    ),
    ("failover", "uses one node", [("urls[index]", "urls[0]")], "lost its shard"),
]
MISTAKES = [*(row for rows in AT_EVENTS.values() for row in rows), *OTHERS]
