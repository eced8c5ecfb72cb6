"""A router's `RoutingTable` converges to the server's state under random histories.

The server applies random commands to the real state machine. The router polls it, gets old
responses again, and reads from a lagging node, while the server restarts or is replaced by a new
cluster. After a normal poll the table must equal the server's, and within one cluster it must never
go back.

A node responds to a poll with a *delta* if its change history reaches back to the router's cursor,
and otherwise with a *snapshot*, the whole table.
"""

import random
from collections import Counter

import msgspec

from coordinator.api.http.routing_cache import RoutingCache, RoutingCacheKey
from coordinator.core.state.routing import changes_after
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import encode_snapshot
from shard_coordinator.routing.table import RoutingTable
from shard_coordinator.wire.protocol import RoutingAnswer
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


def decode_response(body: bytes) -> RoutingAnswer:
    return msgspec.json.decode(body, type=RoutingAnswer)


class Server:
    """Builds routing responses from a real state with one namespace, as the HTTP API does."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._cluster_number = 0
        self.replace_cluster()

    def replace_cluster(self) -> None:
        """Start a new cluster, whose revisions begin again."""
        self._cluster_number += 1
        self._set_state(history_start_state(), seed=self._seed * 1000 + self._cluster_number)
        self.past_bodies: list[bytes] = []
        self.freeze_lagging_node()

    def restart(self) -> None:
        """Restore from a snapshot, which discards the change history."""
        self._set_state(self._copy_state(), seed=self._seed)

    def apply_random_command(self) -> None:
        command = next(self._commands, None)
        if command is not None:
            self._state.apply(command)

    def freeze_lagging_node(self) -> None:
        """Give the lagging node the current state, which it keeps until the next call."""
        self._lagging_state = self._copy_state()

    async def respond(self, cursor, *, from_lagging_node: bool = False) -> RoutingAnswer:
        cluster_id = f"c{self._cluster_number}"
        namespace = namespace_of(self._lagging_state if from_lagging_node else self._state)
        after = cursor.revision if cursor and cursor.cluster_id == cluster_id else None
        cache_key = RoutingCacheKey(after, as_msgpack=False, as_gzip=False)
        encoded = await RoutingCache().get(namespace, cluster_id, cache_key)
        self.past_bodies.append(encoded.body)
        return decode_response(encoded.body)

    def assert_equals(self, table: RoutingTable) -> None:
        """Check the table's owners and parked keys against the current state."""
        namespace = namespace_of(self._state)
        expected = changes_after(namespace, None)
        assert table.owners().keys() == expected.owners.keys()
        for key, owner in table.owners().items():
            assert (owner.executor, owner.epoch) == expected.owners[key]
            assert owner.moving_to == expected.moving.get(key)
            assert owner.address == namespace.executors[owner.executor].profile.address
        assert table.snapshot().parked == sorted(expected.parked)

    def _copy_state(self) -> ClusterState:
        return decode_snapshot([*encode_snapshot(self._state.image())])

    def _set_state(self, state: ClusterState, seed: int) -> None:
        self._state = state
        self._commands = random_commands(seed, state, STEPS)
        # The `ring` is the change history.
        namespace_of(state).ring._names_max = CHANGE_HISTORY_MAX


def apply_and_assert_no_rollback(table: RoutingTable, response: RoutingAnswer) -> None:
    before = table.cursor
    table.apply(response)
    if before is not None and before.cluster_id == table.cursor.cluster_id:
        assert table.cursor.revision >= before.revision


async def test_the_routers_table_converges_to_the_servers() -> None:
    responses_by_kind = Counter()
    for seed in range(SEEDS):
        rng = random.Random(seed)
        server, table = Server(seed), RoutingTable()
        for action in rng.choices(list(ACTION_WEIGHTS), list(ACTION_WEIGHTS.values()), k=STEPS):
            match action:
                case "change":
                    server.apply_random_command()
                case "read":
                    response = await server.respond(table.cursor)
                    responses_by_kind[response.kind] += 1
                    assert table.apply(response)  # False if it is outdated or does not fit
                    server.assert_equals(table)
                    # Forgetting executors that own nothing must not change any owner.
                    table.prune()
                    server.assert_equals(table)
                case "repeat an old response" if server.past_bodies:
                    response = decode_response(rng.choice(server.past_bodies))
                    apply_and_assert_no_rollback(table, response)
                case "let a node lag":
                    server.freeze_lagging_node()
                case "read from the lagging node":
                    response = await server.respond(table.cursor, from_lagging_node=True)
                    apply_and_assert_no_rollback(table, response)
                case "restart":
                    server.restart()
                case "replace the cluster":
                    server.replace_cluster()
        assert table.apply(await server.respond(table.cursor))
        server.assert_equals(table)
    # Both kinds of response were exercised, and snapshots not only as each seed's first response.
    assert responses_by_kind["delta"] > SEEDS
    assert responses_by_kind["snapshot"] > 2 * SEEDS
