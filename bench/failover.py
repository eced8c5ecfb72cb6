"""Measures the outage after the leader or an executor is lost, counted from the failure.

Three nodes with journals serve simulated executors under the default lease. Background clients
write through every node all the time. Each round has three failures:

1. The leader is killed. The other nodes notice that at once, because its connections close.
2. The next leader is frozen, which looks like a lost machine.
3. An executor crashes.

A leader's outage ends when a write succeeds, and an executor's when others own its shards. The run
fails if an acknowledged write is lost, a term has two leaders, or the loss of a leader ends a lease
or moves a shard.

With `--fleet`, the nodes have TLS, tokens and host names, as in the deployment guide, and the
executors use the kit. That run times the renewals after each loss of a leader, and fails if a lease
ends. A real executor costs its machine more CPU than it costs the leader, so `--real` limits them.

In that run, each executor has 10 shards, and the balancer only plans. The simulated executors send
the same requests over TLS, and also keep spare connections. Each failure comes 20 s after the last
node's restart or the first assignment. Run it on an idle machine, with `OPENSSL_CONF=/dev/null`,
which selects OpenSSL's default key exchange, X25519.

With P-384, which some systems prefer, this benchmark can lose most leases. In OpenSSL 3.0, a
handshake then takes about 5 ms of the node's CPU instead of 0.6 ms, and 6 ms of the client's
instead of 1.2 ms. That is too much for the one process that reconnects 900 executors. Executors on
separate machines are not measured.
"""

import asyncio
import os
import random
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench import fleet_failover
from bench.cli import Result, add_rounds_option, make_parser, positive_int, run_benchmark
from bench.namespaces import NAMESPACE, create_namespace, wait_until_assigned
from bench.samples import Samples
from tests.rig.elections import election_conflicts
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.registers import Registers
from tests.rig.simulated_executors import SimulatedGroup, running_simulated_group

SHARD_COUNT: Final = 600
EXECUTORS_LEFT_AT_END: Final = 8
"""The run starts with one more executor for each round, since each round crashes one."""
LEADER_SIGNAL_BY_ROW: Final = {
    "Leader killed: until a write succeeds": signal.SIGKILL,
    "Leader frozen: until a write succeeds": signal.SIGSTOP,
}
EXECUTOR_CRASH_ROW: Final = "Executor crashed: until other executors have its shards"
WRITE_TIMEOUT_S: Final = 30.0


async def wait_before_failure(rng: random.Random) -> None:
    """Delay the next failure, so that it has no fixed timing relative to the heartbeats."""
    await asyncio.sleep(rng.uniform(0.3, 1.0))


async def time_leader_outage(nodes: Nodes, writers: Registers, failure: signal.Signals) -> float:
    """Signal the leader and return the seconds until a new write succeeds. Then restart it."""
    leader = await nodes.wait_for_leader()
    os.kill(nodes.pid(leader), failure)
    failed_at = time.monotonic()
    write = await writers.wait_for_write_begun_after(failed_at, WRITE_TIMEOUT_S)
    await nodes.kill(leader)
    await nodes.start(leader)
    await nodes.wait_until_ready([leader])
    return write.ended_at - failed_at


async def measure(folder: Path, rounds: int) -> Result:
    """Run all rounds on one cluster."""
    samples, rng = Samples(), random.Random(1)
    failures: list[str] = []
    async with running_nodes(folder, has_journal=True) as nodes:
        await create_namespace(nodes, SHARD_COUNT)
        group = SimulatedGroup(
            nodes.urls, NAMESPACE, executor_count=EXECUTORS_LEFT_AT_END + rounds, join_spread_s=0.5
        )
        # `Registers` runs the background clients. Each keeps overwriting one replicated value.
        async with running_simulated_group(group) as executors, Registers(nodes) as writers:
            await wait_until_assigned(executors, SHARD_COUNT)
            survivors = list(executors)
            for _ in range(rounds):
                # `epoch_by_shard` has an entry for each shard that the executor owns.
                shards_before = [dict(executor.epoch_by_shard) for executor in survivors]
                for row, failure in LEADER_SIGNAL_BY_ROW.items():
                    await wait_before_failure(rng)
                    outage_s = await time_leader_outage(nodes, writers, failure)
                    samples.add(row, "Time", outage_s, "s")
                    failures += await writers.find_consistency_errors()
                if shards_before != [executor.epoch_by_shard for executor in survivors]:
                    failures.append("the loss of a leader moved a shard")

                await wait_before_failure(rng)
                with_most_shards = max(survivors, key=lambda executor: len(executor.epoch_by_shard))
                survivors.remove(with_most_shards)
                with_most_shards.crash()
                # This raises if a survivor has lost its lease at any time.
                outage_s = await wait_until_assigned(survivors, SHARD_COUNT)
                samples.add(EXECUTOR_CRASH_ROW, "Time", outage_s, "s")
        failures += election_conflicts(folder, nodes.names)
    return Result({"failover": samples.to_table(heading="From the failure")}, failures)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("failover", __doc__)
    add_rounds_option(parser, default=5)
    parser.add_argument("--fleet", type=positive_int, metavar="N", help="run N executors")
    parser.add_argument("--real", type=positive_int, metavar="N", help="simulate all but N of them")
    args = parser.parse_args(argv)
    if args.fleet:
        real_count = min(args.real or args.fleet, args.fleet)
        return run_benchmark(
            lambda folder: fleet_failover.measure(folder, args.rounds, args.fleet, real_count),
            as_json=args.json,
        )
    return run_benchmark(lambda folder: measure(folder, args.rounds), as_json=args.json)
