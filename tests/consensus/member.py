"""A consensus node as a process, for `test_processes.py`. It proposes continuously while it leads.

`python -m tests.consensus.member NAME PEERS_JSON` prints one JSON line for each change of role and
each committed write. It exits when its stdin closes.

`PEERS_JSON` maps the name of each member to its Raft address.
"""

import asyncio
import contextlib
import json
import random
import sys
import time

import uvloop

from coordinator.consensus import ConsensusConfig, ConsensusError, ConsensusNode


class Counter:
    """Counts entries. The snapshot is the count."""

    def __init__(self):
        self.count = 0

    def apply(self, _index, _payload):
        self.count += 1
        return self.count

    def snapshot(self):
        return self.count.to_bytes(8)

    def restore(self, data):
        self.count = int.from_bytes(data)


def emit(**event):
    sys.stdout.write(json.dumps({"at_s": time.monotonic(), **event}) + "\n")
    sys.stdout.flush()


async def propose(node):
    """Propose continuously and report the entry count after each commit on stdout."""
    while True:
        with contextlib.suppress(ConsensusError):  # usually, this node does not lead
            emit(written=await node.propose(b"x"))
        await asyncio.sleep(0.002)


async def main(name, peers):
    config = ConsensusConfig(name=name, peers=peers, api_url="")  # it serves no HTTP API
    node = ConsensusNode(config, Counter(), rng=random.Random())
    await node.start()
    proposing = asyncio.create_task(propose(node))
    stdin_closed = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    role = None
    while not stdin_closed.done():
        if node.status().role != role:
            role = node.status().role
            emit(role=role)
        await asyncio.sleep(0.005)
    proposing.cancel()
    await node.stop()


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1], json.loads(sys.argv[2])))
