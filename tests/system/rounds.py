"""Rounds of SIGKILL under load: all three nodes with journals, or one in-memory node at a time.

`python -m tests.system.rounds --mode journal|memory [--rounds N] [--seed S] [--json]`

A *journal* is a node's Raft state on disk. Each round declares shards in a new namespace through
every node, kills nodes at a random moment and restarts them. It checks that no acknowledged write
is lost, replicas are byte-identical, the cluster ID is unchanged, and the logs show one leader per
term. Exits with 0 only if all checks pass.
"""

import argparse
import asyncio
import contextlib
import json
import random
import re
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import asdict, dataclass, field
from pathlib import Path

import aiohttp

from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import percentile, print_progress

WRITERS = 8
WRITE_PAUSE_RANGE_S = (0.0, 0.02)
WRITING_RANGE_S = (0.15, 1.2)
"""How long writes run before the kill. The maximum spans several compactions."""
RETRY_S = 0.05
READY_TIMEOUT_S = 30.0
"""Startup takes a second or two, or ten on a busy machine."""
AGREEMENT_TIMEOUT_S = 15.0
PORT_IN_USE = "address already in use"
CHECK_KEYS_MAX = 500
"""The most keys that one request checks for existence."""
ROUNDS_KEPT = 15
"""Older rounds' data is rechecked and deleted, so that the state does not keep growing."""
REQUEST_TIMEOUT_S = 2.0
ELECTED = re.compile(r"leader_elected node=(\w+) term=(\d+)")


class CheckFailedError(Exception):
    """A guarantee was violated. The message says which."""


@dataclass
class Results:
    """Totals over all rounds."""

    mode: str
    rounds: int = 0
    kills: int = 0
    acknowledged_writes: int = 0
    lost_writes: int = 0
    unknown_writes: int = 0
    """Writes that got no response, and so may or may not have been applied."""
    compactions_seen: int = 0
    """Distinct snapshot indexes among the nodes, summed over the rounds."""
    terms: int = 0
    """Raft terms in which a leader was elected."""
    recovery_times_s: list[float] = field(default_factory=list)
    """Time from the first restart until every node is ready again."""
    failure: str | None = None
    """The first failed check, or None if all passed."""


class KillRounds:
    """A cluster and the writes that it acknowledged."""

    def __init__(self, mode: str, seed: int, folder: Path, processes: Processes) -> None:
        self.results = Results(mode)
        self.rng = random.Random(seed)
        self.folder = folder
        self.nodes = Nodes(
            folder,
            processes,
            has_journal=mode == "journal",
            # This server compacts its log often, so that a short round includes snapshots.
            program=("-m", "tests.system.compacting"),
        )
        self.acknowledged_keys: dict[str, list[str]] = defaultdict(list)
        """The keys whose declaration was acknowledged, by namespace."""
        self.cluster_id: str | None = None
        self.digests: dict[int, str] = {}
        """The first state hash that any node reported at each applied log index."""

    async def start_cluster(self) -> None:
        await self.nodes.start_all()
        self.cluster_id = (await self._wait_for_view("n1")).cluster_id
        if self.cluster_id is None:
            raise CheckFailedError("a ready node knows no cluster id")

    async def run_round(self) -> None:
        """Kill nodes during writes, restart them, and check the replicas and the writes."""
        self.results.rounds += 1
        namespace = f"r{self.results.rounds}"
        await self._send_namespace_request("PUT", namespace, {"kind": "open"})
        stop = asyncio.Event()
        writers = [
            asyncio.create_task(self._write_until_stopped(namespace, writer, stop))
            for writer in range(WRITERS)
        ]
        await asyncio.sleep(self.rng.uniform(*WRITING_RANGE_S))
        victims = self.nodes.names
        if self.results.mode == "memory":
            victims = [self.rng.choice(self.nodes.names)]
        await asyncio.gather(*[self.nodes.kill(name) for name in victims])
        self.results.kills += len(victims)
        if self.results.mode == "memory":
            await asyncio.sleep(self.rng.uniform(0.0, 0.8))  # let the others continue or elect
        else:
            stop.set()  # no node is left to write to
        started_at = time.monotonic()
        await self._restart(victims)
        self.results.recovery_times_s.append(time.monotonic() - started_at)
        stop.set()
        await asyncio.gather(*writers)
        await self._wait_for_equal_replicas()
        await self._check_writes_kept(namespace)
        if len(self.acknowledged_keys) > ROUNDS_KEPT:
            oldest_namespace = next(iter(self.acknowledged_keys))
            await self._check_and_delete(oldest_namespace)

    async def _check_and_delete(self, namespace: str) -> None:
        await self._check_writes_kept(namespace)
        await self._send_namespace_request("DELETE", f"{namespace}?confirm={namespace}", None)
        self.results.acknowledged_writes += len(self.acknowledged_keys.pop(namespace))

    async def _restart(self, names: list[str]) -> None:
        """Start these nodes and wait until all are ready. On timeout, report their last logs."""
        for name in names:
            await self.nodes.start(name)
        for _ in range(3):
            try:
                await self.nodes.wait_until_ready(self.nodes.names, READY_TIMEOUT_S)
            except TimeoutError as timeout:
                # Another program may have taken the port for an outgoing connection. That is not a
                # failure of the node, so retry.
                nodes_without_port = [
                    name for name in names if PORT_IN_USE in self._log_tail(name).lower()
                ]
                if not nodes_without_port:
                    logs = "; ".join(self._log_tail(name) for name in names)
                    raise CheckFailedError(f"{timeout}: {logs}") from timeout
                for name in nodes_without_port:
                    await self.nodes.kill(name)
                    await self.nodes.start(name)
            else:
                return
        raise CheckFailedError("the nodes' ports were still in use after three attempts")

    def _log_tail(self, name: str) -> str:
        lines = (self.folder / f"{name}.log").read_text(errors="replace").splitlines()
        return f"{name}: {lines[-1][:200] if lines else 'nothing'}"

    async def run_final_checks(self) -> None:
        """Recheck the acknowledged writes, then check the logs for one leader per term."""
        for namespace in list(self.acknowledged_keys):
            await self._check_writes_kept(namespace)
        self.results.acknowledged_writes += sum(map(len, self.acknowledged_keys.values()))
        leaders = leaders_by_term(self.folder, self.nodes.names)
        self.results.terms = len(leaders)
        contested = {term: names for term, names in leaders.items() if len(names) > 1}
        if contested:
            raise CheckFailedError(f"terms with two leaders: {contested}")

    async def _send_namespace_request(self, method: str, path: str, body: object) -> None:
        for _ in range(200):
            with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
                name = self.rng.choice(self.nodes.running)
                url = f"{self.nodes.api_urls[name]}/v1/namespaces/{path}"
                status, _ = await self.nodes.request(
                    method, url, body=body, timeout_s=REQUEST_TIMEOUT_S
                )
                # A retry may find the namespace already created or deleted.
                if status in {200, 201, 204} or (method == "DELETE" and status == 404):
                    return
            await asyncio.sleep(RETRY_S)
        raise CheckFailedError(f"{method} {path} did not succeed")

    async def _write_until_stopped(self, namespace: str, writer: int, stop: asyncio.Event) -> None:
        rng = random.Random(f"{namespace} {writer}")
        number = 0
        while not stop.is_set():
            running = self.nodes.running
            if not running:
                return
            number += 1
            key = f"{writer}-{number}"
            try:
                status, _ = await self._declare(rng.choice(running), namespace, [key])
            except aiohttp.ClientError, TimeoutError, OSError:
                self.results.unknown_writes += 1
                await asyncio.sleep(RETRY_S)
                continue
            if status == 201:
                self.acknowledged_keys[namespace].append(key)
            else:
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(rng.uniform(*WRITE_PAUSE_RANGE_S))

    async def _declare(
        self, name: str, namespace: str, keys: list[str], query: str = ""
    ) -> tuple[int, bytes]:
        url = f"{self.nodes.api_urls[name]}/v1/namespaces/{namespace}/shards{query}"
        return await self.nodes.request(
            "POST", url, body={"keys": keys}, timeout_s=REQUEST_TIMEOUT_S
        )

    async def _check_writes_kept(self, namespace: str) -> None:
        """Check that a round's acknowledged shards exist: declaring them would create none."""
        keys = self.acknowledged_keys[namespace]
        for start in range(0, len(keys), CHECK_KEYS_MAX):
            chunk = keys[start : start + CHECK_KEYS_MAX]
            missing = await self._count_missing(namespace, chunk)
            self.results.lost_writes += missing
            if missing:
                raise CheckFailedError(
                    f"{missing} of {len(chunk)} acknowledged writes of {namespace} are lost"
                )

    async def _count_missing(self, namespace: str, keys: list[str]) -> int:
        """Return how many of these shards do not exist, from a dry run of declaring them."""
        last: object = None
        for _ in range(100):
            with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
                name = self.rng.choice(self.nodes.names)
                status, body = await self._declare(name, namespace, keys, "?dry_run=true")
                last = (status, body[:200])
                if status == 200:
                    return int(json.loads(body)["shards"])
                if status == 404:
                    raise CheckFailedError(f"namespace {namespace} is lost: {last}")
            await asyncio.sleep(RETRY_S)
        raise CheckFailedError(f"{namespace} cannot be checked: {last}")

    async def _wait_for_view(self, name: str):
        for _ in range(100):
            view = await self.nodes.cluster_view(name, "?digest=true")
            if view is not None:
                return view
            await asyncio.sleep(RETRY_S)
        raise CheckFailedError(f"{name} does not respond")

    async def _wait_for_equal_replicas(self) -> None:
        """Wait until all nodes reach one index, checking that equal indexes have equal digests."""
        end = time.monotonic() + AGREEMENT_TIMEOUT_S
        while True:
            views = [await self._wait_for_view(name) for name in self.nodes.names]
            for view in views:
                if view.cluster_id != self.cluster_id:
                    raise CheckFailedError(
                        f"{view.node} belongs to cluster {view.cluster_id}, not {self.cluster_id}"
                    )
                known = self.digests.setdefault(view.applied_index, view.digest)
                if known != view.digest:
                    raise CheckFailedError(
                        f"{view.node} has a different state at index {view.applied_index}"
                    )
            if len({view.applied_index for view in views}) == 1:
                self.results.compactions_seen += len({view.snapshot_index for view in views} - {0})
                return
            if time.monotonic() > end:
                raise CheckFailedError(
                    f"the applied indexes still differ: {[view.applied_index for view in views]}"
                )
            await asyncio.sleep(RETRY_S)


def leaders_by_term(folder: Path, names: list[str]) -> dict[int, list[str]]:
    """Return each term's leaders from the logs. A node elected twice in a term counts twice."""
    leaders: dict[int, list[str]] = defaultdict(list)
    for name in names:
        text = (folder / f"{name}.log").read_text(errors="replace")
        for _, term in ELECTED.findall(text):
            leaders[int(term)].append(name)
    return leaders


def error_lines(folder: Path, names: list[str]) -> list[str]:
    """Return the log lines that indicate a bug."""
    markers = ("Traceback", "CRITICAL", "node_failed", "truncating already-applied")
    return [
        f"{name}: {line[:200]}"
        for name in names
        for line in (folder / f"{name}.log").read_text(errors="replace").splitlines()
        if any(marker in line for marker in markers)
    ]


def _check_logs(folder: Path, names: list[str]) -> None:
    if errors := error_lines(folder, names):
        raise CheckFailedError(f"{len(errors)} errors in the logs, first {errors[0]}")


async def run_kill_rounds(mode: str, rounds: int, seed: int, folder: Path) -> Results:
    """Run the rounds, stopping at the first violation."""
    async with Processes(folder) as processes:
        runner = KillRounds(mode, seed, folder, processes)
        results = runner.results
        try:
            await runner.start_cluster()
            reported_at = time.monotonic()
            while results.rounds < rounds:
                await runner.run_round()
                if time.monotonic() - reported_at > 10.0 or results.rounds == rounds:
                    reported_at = time.monotonic()
                    count = results.acknowledged_writes + sum(
                        map(len, runner.acknowledged_keys.values())
                    )
                    print_progress(
                        f"round {results.rounds}/{rounds}  {count} acknowledged, none lost"
                    )
            await runner.run_final_checks()
            _check_logs(folder, runner.nodes.names)
        except (CheckFailedError, TimeoutError, RuntimeError) as failure:
            results.failure = f"round {results.rounds}: {failure}"
        finally:
            await runner.nodes.close_connections()
    return results


def main() -> int:
    """Return 0 only if every round passes."""
    parser = argparse.ArgumentParser(prog="tests.system.rounds", description=__doc__)
    parser.add_argument("--mode", choices=("journal", "memory"), required=True)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="print the summary as a JSON line")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep logs and journals in DIR")
    args = parser.parse_args()
    started_at = time.monotonic()
    with contextlib.ExitStack() as stack:
        folder = args.keep
        if folder is None:
            temporary = stack.enter_context(
                tempfile.TemporaryDirectory(prefix="shard-coordinator-")
            )
            folder = Path(temporary)
        folder.mkdir(parents=True, exist_ok=True)
        results = asyncio.run(run_kill_rounds(args.mode, args.rounds, args.seed, folder))
    recovery_times = sorted(results.recovery_times_s)
    summary = {
        **asdict(results),
        "ready_again_p50_s": round(percentile(recovery_times, 0.5), 2),
        "ready_again_max_s": round(max(recovery_times, default=0.0), 2),
        "seconds": round(time.monotonic() - started_at, 1),
    }
    del summary["recovery_times_s"]
    print(json.dumps(summary) if args.json else summary)
    return 0 if results.failure is None else 1


if __name__ == "__main__":
    sys.exit(main())
