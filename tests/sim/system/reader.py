"""A simulated client that makes linearizable lookups on random nodes.

It runs in the system simulation as a `Program`, whose `main` is started on a simulated machine. A
linearizable lookup must show a state no older than the one at the time of the request. `begin_read`
notes that state, and the `ReplicaChecker` compares the result with it.
"""

import asyncio
import json
import random
from collections.abc import Sequence
from typing import Final

from shard_coordinator.network.transport import TransportFailed
from tests.sim.system.loop import Machine, Process
from tests.sim.system.programs import NAMESPACE, Program, SharedContext
from tests.sim.system.replicas import ReplicaChecker
from tests.sim.system.transport import SimTransport

PAUSE_MAX_S: Final = 0.5
TIMEOUT_S: Final = 4.0
"""Long enough for most paused nodes to resume and respond."""
NO_OWNER: Final = ("shard_unassigned", "shard_parked", "shard_not_found")
"""The errors that say that a shard has no owner. Any other error leaves nothing to check."""


class LinearizableReader(Program):
    """Sends lookups without waiting for earlier ones. They create no shards."""

    def __init__(
        self,
        context: SharedContext,
        machine: Machine,
        keys: Sequence[str],
        replicas: ReplicaChecker,
    ) -> None:
        super().__init__(context, machine, machine.name)
        self._keys = keys
        self._replicas = replicas

    async def main(self, process: Process, rng: random.Random) -> None:
        """Look up random shards until the run ends."""
        transport = self.transport(process)
        while True:
            await asyncio.sleep(rng.uniform(0.0, PAUSE_MAX_S))
            endpoint, key = rng.choice(self.context.endpoints), rng.choice(self._keys)
            process.start_task(self._look_up(transport, endpoint, key), "lookup")

    async def _look_up(self, transport: SimTransport, endpoint: str, key: str) -> None:
        path = f"/v1/namespaces/{NAMESPACE}/shards/{key}/owner"
        url = f"{endpoint}{path}?consistency=linearizable&create=false"
        start = self._replicas.begin_read()
        try:
            response = await transport.request(
                "GET", url, headers={}, body=None, timeout_s=TIMEOUT_S
            )
        except TransportFailed:
            return
        body = json.loads(response.body)
        if response.status == 200:
            owner = (body["executor"], body["epoch"])
            self._replicas.check_owner(start, key, owner, body["cursor"])
        elif body["reason"] in NO_OWNER:
            self._replicas.check_unowned(start, key)
