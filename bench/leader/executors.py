"""Simulated executors that also hand their shards off, and fail to start some."""

import asyncio
from typing import Final

import msgspec

from shard_coordinator.wire.protocol import AssignmentsAnswer
from tests.rig.raw_http import RawHttpClient
from tests.rig.simulated_executors import SimulatedExecutor, SimulatedGroup

FAILING_PREFIX: Final = "failing"
WORK_S: Final = 0.1
"""How long a stop, a warm-up or a failing start takes."""
ACK_TIMEOUT_S: Final = 5.0


class ZonedExecutor(SimulatedExecutor):
    """An executor in a zone. The start of every key that begins with `FAILING_PREFIX` fails."""

    def __init__(self, group: SimulatedGroup, number: int, zone: str) -> None:
        super().__init__(group, number)
        self.zone = zone
        self.failed_starts = 0
        self._ack_client: RawHttpClient = self._make_client(group.urls, follows_leader=True)
        self._unacknowledged: dict[str, list[dict[str, object]]] = {}
        self._has_work = asyncio.Event()

    def start(self) -> None:
        """Also start acknowledging."""
        super().start()
        self._tasks.append(asyncio.create_task(self._acknowledge_forever()))

    def crash(self) -> None:
        """Also close the connection for acknowledgements."""
        self._ack_client.close()
        super().crash()

    def _profile(self) -> dict[str, object]:
        return super()._profile() | {"zone": self.zone}

    def _apply_assignments(self, response: AssignmentsAnswer) -> None:
        super()._apply_assignments(response)
        for shard in response.assignments:
            claim: dict[str, object] = {"key": shard.key, "epoch": shard.epoch}
            if shard.state == "release":
                field = "released"
            elif shard.key.startswith(FAILING_PREFIX):
                field, claim["error"] = "failed", "the database is down"
            elif shard.state == "prepare":
                field = "prepared"
            else:
                continue
            del self.epoch_by_shard[shard.key]
            self._unacknowledged.setdefault(field, []).append(claim)
            self._has_work.set()

    async def _acknowledge_forever(self) -> None:
        while await self._has_work.wait():
            self._has_work.clear()
            claims, self._unacknowledged = self._unacknowledged, {}
            body, status = msgspec.json.encode({"incarnation": self.name, **claims}), 0
            while status != 200 and not self.has_lost_lease:
                await asyncio.sleep(WORK_S)
                status, _ = await self._ack_client.request(
                    "POST", f"{self._path}/acks", body, timeout_s=ACK_TIMEOUT_S
                )
            self.failed_starts += len(claims.get("failed", ()))
