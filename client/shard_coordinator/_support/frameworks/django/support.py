"""Says when the kit looks after Django's connections and locals."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, override

from shard_coordinator._support.frameworks.django import connections
from shard_coordinator._support.frameworks.django.locals import (
    copy_locals,
    forget_inherited_caches,
    reset_locale,
)
from shard_coordinator._support.frameworks.protocol import Caller, Framework, RunState


class _Django(Framework):
    @override
    def enter_call(self) -> None:
        copy_locals()
        forget_inherited_caches()

    @override
    def after_call(self) -> None:
        reset_locale()

    @override
    def between_jobs(self) -> None:
        connections.refresh_connections()

    @override
    def before_store_call(self) -> None:
        connections.close_broken_connections()

    @override
    def end_thread(self) -> None:
        if db := connections.django_db():  # its pool does not reclaim an ended thread's connection
            db.connections.close_all()

    @override
    def new_run_state(self) -> RunState:
        return _Transactions()

    @override
    def lend_state(self) -> AbstractContextManager[Caller]:
        return nullcontext(self._call_with_own_locals)

    def _call_with_own_locals[T](self, function: Callable[[], T]) -> T:
        self.enter_call()
        try:
            return function()
        finally:
            self.after_call()

    @override
    def enter_async_task(self) -> None:
        copy_locals()

    @override
    async def before_async_job(self) -> None:
        await connections.check_async_connections()

    @override
    def enter_async_job(self, run_count: int) -> None:
        copy_locals()

    @override
    async def repair(self) -> None:
        await connections.repair_async_connections()


class _Transactions(RunState):
    """Keeps other shards from writing to the transactions that span a generator's `yield`."""

    def __init__(self) -> None:
        self._own: list[Any] = []
        self._replaced: list[Any] = []  # the thread's connections, during a step

    @override
    def before_step(self) -> None:
        connections.close_broken_connections(checks_idle=True)
        self._replaced = connections.swap_connections(self._own)

    @override
    def after_step(self) -> None:
        replaced, self._replaced = self._replaced, []
        for connection in connections.swap_connections(replaced):
            connection.close()
        self._own = connections.take_transactions()


DJANGO: Final = _Django()
