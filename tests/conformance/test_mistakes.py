"""Each scenario catches a mistake that is planted in `executor.mjs`."""

import asyncio
import re

import pytest

from coordinator.conformance.results import Outcome
from coordinator.conformance.scenario import NOT_COVERED
from coordinator.conformance.scenarios import SCENARIOS
from coordinator.conformance.suite import check
from tests.conformance.programs import (
    FORGETS_STOPPING,
    START_LINE,
    STOP_DELAY,
    at_first,
    needs_node,
    node_example,
)
from tests.docs.pages import ROOT

NOW = "{ monotonic: performance.now(), wall: Date.now() }"
IS_ENDING = "msUntil(lease.deadline) <= lease.stopMs"
COUNTS_FROM_RESPONSE = [("renewLease(sent, body);", f"renewLease({NOW}, body);")]
NO_MARGIN = [("0.9 * ttlMs", "0.99 * ttlMs"), ("Math.min(1000, ttlMs / 10)", "0")]
KEEPS_FIRST_MINIMUM = [
    ("{\n    minimum = cursor;", "{\n    minimum = globalThis.first ??= cursor;")
]
COMPARES_TEXT = [("revision: Number(revision)", "revision")]
DEREGISTERS_EARLY = [("await endLease(); //", "endLease(); //")]

# The scenario, what the mistake is, its edits, and words that the report must have.
MISTAKES = [
    (
        "slow_renewal",
        "counts from the response",
        [*COUNTS_FROM_RESPONSE, ("0.9 *", "0.99 *")],
        "ran",
    ),
    ("late_first_lease", "counts from the response", COUNTS_FROM_RESPONSE, "started shard 0"),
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
    ),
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
    (
        "shorter_lease",
        "assumes the default lease",
        [("1000 * response.lease_ttl_s", "10_000")],
        "after the next owner",
    ),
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
        "pause",
        "counts ticks",
        [
            at_first(
                "let t = 0; setInterval(() => (t += 50), 50); performance.now = Date.now = () => t;"
            )
        ],
        "after its pause",
    ),
    (
        "renewal_after_pause",
        "lets a renewal end the grace after a pause",
        [
            (IS_ENDING, f"{IS_ENDING} && Date.now() - (lease.lateAt ??= Date.now()) > 1500"),
            ("Math.min(1000, ttlMs / 10)", "0"),
        ],
        "after its pause",
    ),
    (
        "silent_nodes",
        "begins its stops at the deadline, one at a time",
        [*NO_MARGIN, (STOP_DELAY, "await sleep(500 * (1 + Number(shard.key)));")],
        "It ran shard",
    ),
    (
        "silent_nodes",
        "deregisters as its stops begin",
        [('log("lease_lost");', 'request("DELETE", `?incarnation=${incarnation}`);')],
        "after it had deregistered",
    ),
    (
        "stalled_body",
        "watches no deadline while it reads a body",
        [
            ("const result = await", "clearTimeout(timer); reads += 1;\nconst result = await"),
            ("if (isFromNode(status, result))", "reads -= 1;\nif (isFromNode(status, result))"),
            (IS_ENDING, f"!reads && {IS_ENDING}"),
            at_first("let reads = 0;"),
        ],
        "had not printed",
    ),
    (
        "silent_in_release",
        "watches no deadline while it acknowledges",
        [(IS_ENDING, f"!unsentAcks.size && {IS_ENDING}")],
        'had not printed "stop 1"',
    ),
    (
        "silent_in_leave",
        "watches no deadline while it leaves",
        [(IS_ENDING, f"!leaveBy && {IS_ENDING}"), ("+ 10_000", "+ 20_000")],
        "had not printed",
    ),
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
        [
            (START_LINE, f"await sleep(1000); {START_LINE}"),
            ("if (shard) {", 'if (shard && (shard.isStarted || state !== "release")) {'),
        ],
        "started shard 0 after it had acknowledged",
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
AT_ONCE = 8
"""A scenario mostly waits, so several share a test."""
BY_NAME = {scenario.name: scenario for scenario in SCENARIOS}


def test_each_scenario_has_a_mistake():
    assert {name for name, *_ in MISTAKES} == BY_NAME.keys()


def test_each_rule_of_the_protocol_has_a_scenario_or_is_listed_as_not_covered():
    page = (ROOT / "docs/protocol.md").read_text()
    section = page.partition("## Rules that prevent two owners")[2].partition("\n#")[0]
    texts = [*(scenario.rule for scenario in SCENARIOS), *NOT_COVERED]
    named = {number for text in texts for number in re.findall(r"^Rule (\d+):", text)}
    assert named == set(re.findall(r"^(\d+)\. ", section, re.MULTILINE))


@needs_node
@pytest.mark.long
@pytest.mark.parametrize("first", range(0, len(MISTAKES), AT_ONCE))
async def test_mistakes_are_caught(first, tmp_path):
    missed = {}

    async def plant(number, name, mistake, edits, words):
        results = []
        await check(node_example(tmp_path / str(number), *edits), [BY_NAME[name]], results.append)
        (result,) = results
        if result.result is not Outcome.FAILED or words not in result.executor:
            missed[f"{name}: {mistake}"] = result

    rows = MISTAKES[first : first + AT_ONCE]
    await asyncio.gather(*(plant(number, *row) for number, row in enumerate(rows)))
    assert missed == {}
