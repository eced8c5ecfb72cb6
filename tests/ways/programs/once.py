"""Calls with `once`, and messages. The kit runs the piece again until one run has been saved."""

import asyncio
import contextlib
import sqlite3

from shard_coordinator import Method, SqlStore
from tests.ways.bodies import ERRORS
from tests.ways.programs.base import Program
from tests.ways.programs.requests import TIMEOUT_S
from tests.ways.record import NAMESPACE

PIECE = Method[None, None]("piece", once=True)
SEND = Method[str, None]("send", once=True)
SENDERS = "senders"
"""The namespace of the messages' sender, which no stop of the scene concerns."""


class CallOnce(Program):
    role = "request"
    has_long_limit = waits_for_save = is_transaction = takes_effect_once = True

    def options(self):
        options = super().options()
        return options | {"store": self.states.store} if self.scene.setup.is_held else options

    def register(self, executor):
        async def handle(shard, _request, state):
            with self._changing(state):
                await self.code.run(shard, state)

        def handle_plain(shard, _request, state):
            with self._changing(state):
                return self.code.run_plain(shard, state)

        executor.serve(PIECE)(handle_plain if self.is_plain else handle)

    @contextlib.contextmanager
    def _changing(self, state):
        """A repeat skips the piece. It must still have an effect, or no second one would show."""
        debits = state["debits"]
        yield
        if state["debits"] == debits and self.scene.body != "wrapped":
            state.update(debits=debits + 1, credits=state["credits"] + 1)

    async def call(self, key):
        if not self.is_plain:
            return await self.router.ask(key, PIECE, None, timeout_s=TIMEOUT_S)
        ask = self.plain_router.ask
        return await self.world.in_server_thread(ask, key, PIECE, None, timeout_s=TIMEOUT_S)


class Message(CallOnce):
    """Its "caller" sends it, and watches the table until it has gone."""

    async def run(self, joined):
        if self.is_first:
            await self.world.spawn(self._start_sender())
        await super().run(joined)

    async def _start_sender(self):
        cluster, store = self.world.cluster, SqlStore(self.states.file, default={})
        await cluster.create_namespace(SENDERS)
        executor = cluster.executor("sender", namespace=SENDERS, state=store)

        @executor.serve(SEND)
        async def send(_shard, key, stored):
            stored.send(key, PIECE, None, namespace=NAMESPACE)

        await executor.__aenter__()
        self._senders = await cluster.router(namespace=SENDERS).__aenter__()

    async def call(self, key):
        await self._senders.ask("sender", SEND, key)
        ends_at = self.world.now() + TIMEOUT_S
        while statuses := self._statuses(key):
            has_failed = self.scene.body in ERRORS and "retry" in statuses
            if has_failed or self.world.now() > ends_at:
                return "unknown"
            await asyncio.sleep(0.25)
        return None

    def _statuses(self, key):
        with contextlib.closing(sqlite3.connect(self.states.file, timeout=60)) as database:
            query = "SELECT status FROM shard_message WHERE state_key = ?"
            return [status for (status,) in database.execute(query, (key,))]
