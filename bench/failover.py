"""Measures the outage after the leader or an executor is lost, counted from the failure.

Three nodes with journals serve simulated executors under the default lease, while clients write
through every node. Each round kills the leader, freezes the next one, and then crashes an executor.
The other nodes notice a kill from its closed connections; a freeze looks like a lost machine.

The run fails if an acknowledged write is lost, a term has two leaders, or the loss of a leader ends
a lease or moves a shard.
"""

import asyncio
import os
import random
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.cli import Result, add_rounds, make_parser, run_benchmark
from bench.namespaces import NAMESPACE, create_namespace, wait_until_assigned
from bench.samples import Samples
from tests.rig.elections import election_conflicts
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.registers import Registers
from tests.rig.simulated_executors import Group, simulate

SHARDS: Final = 600
SURVIVORS: Final = 8
"""The number of executors that remain after the last round."""
LEADER_FAILURES: Final = {
    "Leader killed: until a write succeeds": signal.SIGKILL,
    "Leader frozen: until a write succeeds": signal.SIGSTOP,
}
EXECUTOR_FAILURE: Final = "Executor crashed: until other executors have its shards"
PAUSE_S: Final = (0.3, 1.0)
"""The random delay before a failure, so that it falls anywhere between two heartbeats."""
TIMEOUT_S: Final = 30.0


async def lose_leader(nodes: Nodes, registers: Registers, failure: signal.Signals) -> float:
    """Signal the leader and return the seconds until a new write succeeds. Then restart it.

    `registers` are replicated values that background clients keep overwriting through every node.
    """
    leader = await nodes.wait_for_leader()
    os.kill(nodes.pid(leader), failure)
    failed_at = time.monotonic()
    write = await registers.wait_for_write_begun_after(failed_at, TIMEOUT_S)
    await nodes.kill(leader)
    await nodes.start(leader)
    await nodes.wait_until_ready([leader])
    return write.ended_at - failed_at


async def measure(folder: Path, rounds: int) -> Result:
    """Run all rounds on one cluster."""
    samples, failures, rng = Samples(), [], random.Random(1)
    async with running_nodes(folder, has_journal=True) as nodes:
        await create_namespace(nodes, SHARDS)
        group = Group(nodes.urls, NAMESPACE, executors=SURVIVORS + rounds, join_s=0.5)
        async with simulate(group) as executors, Registers(nodes) as registers:
            await wait_until_assigned(executors, SHARDS)
            running = list(executors)
            for _ in range(rounds):
                # `epochs` maps each shard that an executor owns to its epoch.
                epochs_before = [dict(executor.epochs) for executor in running]
                for label, failure in LEADER_FAILURES.items():
                    await asyncio.sleep(rng.uniform(*PAUSE_S))
                    samples.add(label, "Time", await lose_leader(nodes, registers, failure), "s")
                    failures += await registers.find_consistency_errors()  # such as a lost write
                if epochs_before != [executor.epochs for executor in running]:
                    failures.append("the loss of a leader moved a shard")
                await asyncio.sleep(rng.uniform(*PAUSE_S))
                crashed = max(running, key=lambda executor: len(executor.epochs))
                running.remove(crashed)
                crashed.crash()
                samples.add(
                    EXECUTOR_FAILURE, "Time", await wait_until_assigned(running, SHARDS), "s"
                )
        failures += election_conflicts(folder, nodes.names)
    return Result({"failover": samples.table("From the failure")}, failures)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("failover", __doc__)
    add_rounds(parser, default=5)
    args = parser.parse_args(argv)
    return run_benchmark(lambda folder: measure(folder, args.rounds), as_json=args.json)
