"""A router's `RoutingTable` converges to the server's state under random histories.

The server applies random commands to the real state machine. The router polls it, gets old
responses again, and reads from a lagging node, while the server restarts or is replaced by a new
cluster. After a normal poll the table must equal the server's, and within one cluster it must never
go back.

`history_start_state()` is a cluster with one namespace (`namespace_of`), three executors and three
shards, and `random_commands` yields random commands for it. A node answers a poll with a *delta* if
its change history (`ring`) reaches back to the router's cursor, and otherwise with a *snapshot*,
the whole table. `RoutingCache` builds these responses for the HTTP API.
"""

import random

import msgspec

from coordinator.api.http.routing_cache import RoutingCache, RoutingCacheKey
from coordinator.core.state.routing import changes_after
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import encode_snapshot
from shard_coordinator.protocol import RoutingAnswer
from shard_coordinator.table import RoutingTable
from tests.core.builders import namespace_of
from tests.core.random_histories import history_start_state, random_commands
from tests.store.encoding import decode_snapshot

SEEDS = 25
STEPS = 150
CHANGE_HISTORY_MAX = 12
"""A short change history, so that readers often need a snapshot."""
ACTION_WEIGHTS = {
    "change": 60,
    "read": 25,
    "repeat an old response": 5,
    "let a node lag": 3,
    "read from the lagging node": 5,
    "restart": 1,
    "replace the cluster": 1,
}


class Server:
    """Builds routing responses from the real state, for a series of clusters."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._clusters = 0
        self.replace_cluster()

    def replace_cluster(self) -> None:
        """Replace the cluster with an empty one, whose revisions start again."""
        self._clusters += 1
        self._set_state(history_start_state())
        self.behind, self.responses = self._copy(), []
        self._history = random_commands(self._seed * 1000 + self._clusters, self.state, STEPS)

    def restart(self) -> None:
        """Restore from a snapshot, which discards the change history."""
        self._set_state(self._copy())
        self._history = random_commands(self._seed, self.state, STEPS)

    def change(self) -> None:
        """Apply a random command, which may be rejected."""
        command = next(self._history, None)
        if command is not None:
            self.state.apply(command)

    def lag(self) -> None:
        """Copy the state for a lagging node, which responds when `is_behind` is set."""
        self.behind = self._copy()

    async def respond(self, cursor: str | None, *, is_behind: bool = False) -> bytes:
        """Return the response body for a reader at this cursor."""
        cluster_id, _, revision = (cursor or "").partition(":")
        own_id = f"c{self._clusters}"
        namespace = namespace_of(self.behind if is_behind else self.state)
        after = int(revision) if cluster_id == own_id else None
        table = await RoutingCache().get(
            namespace, own_id, RoutingCacheKey(after, as_msgpack=False, as_gzip=False)
        )
        self.responses.append(table.body)
        return table.body

    def expected_view(self) -> object:
        """The full table according to the state."""
        now = namespace_of(self.state)
        changes = changes_after(now, None)
        owners = {
            key: (executor, epoch, changes.moving.get(key), now.executors[executor].profile.address)
            for key, (executor, epoch) in changes.owners.items()
        }
        return owners, sorted(changes.parked)

    def _copy(self) -> ClusterState:
        return decode_snapshot([*encode_snapshot(self.state.image())])

    def _set_state(self, state: ClusterState) -> None:
        self.state = state
        namespace_of(state).ring._names_max = CHANGE_HISTORY_MAX


def view_of(table: RoutingTable) -> object:
    """Return the owners and parked keys, in the form of `Server.expected_view`."""
    snapshot = table.snapshot()
    assert snapshot is not None
    owners = {
        key: (owner.executor, owner.epoch, owner.moving_to, owner.address)
        for key, owner in table.owners().items()
    }
    return owners, snapshot.parked


def apply_response(table: RoutingTable, body: bytes) -> bool:
    return table.apply(msgspec.json.decode(body, type=RoutingAnswer))


async def test_the_routers_table_converges_to_the_servers() -> None:
    responses_by_kind = {"snapshot": 0, "delta": 0}
    for seed in range(SEEDS):
        rng = random.Random(seed)
        server, table = Server(seed), RoutingTable()
        for _ in range(STEPS):
            (action,) = rng.choices([*ACTION_WEIGHTS], [*ACTION_WEIGHTS.values()])
            match action:
                case "change":
                    server.change()
                case "read":
                    cursor = None if table.cursor is None else str(table.cursor)
                    body = await server.respond(cursor)
                    responses_by_kind[msgspec.json.decode(body, type=RoutingAnswer).kind] += 1
                    assert apply_response(table, body)
                    assert view_of(table) == server.expected_view()
                    # Forgetting executors that own nothing must not change any owner.
                    table.prune()
                    assert view_of(table) == server.expected_view()
                case "repeat an old response" if server.responses:
                    before = table.cursor
                    apply_response(table, rng.choice(server.responses))
                    assert before is None or not _has_gone_back(before, table)
                case "let a node lag":
                    server.lag()
                case "read from the lagging node":
                    before = table.cursor
                    await server.respond(None if before is None else str(before), is_behind=True)
                    apply_response(table, server.responses[-1])
                    assert before is None or not _has_gone_back(before, table)
                case "restart":
                    server.restart()
                case "replace the cluster":
                    server.replace_cluster()
        cursor = None if table.cursor is None else str(table.cursor)
        assert apply_response(table, await server.respond(cursor))
        assert view_of(table) == server.expected_view()
    # Both kinds of response were exercised, and snapshots not only as each seed's first response.
    assert responses_by_kind["delta"] > SEEDS
    assert responses_by_kind["snapshot"] > 2 * SEEDS


def _has_gone_back(before, table: RoutingTable) -> bool:
    now = table.cursor
    assert now is not None
    return now.cluster_id == before.cluster_id and now.revision < before.revision
