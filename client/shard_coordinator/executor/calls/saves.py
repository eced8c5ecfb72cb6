"""The stage that opens a call's stored values, and holds its answer until they are saved."""

import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator.executor.calls.failures import is_of_a_stop, text_of
from shard_coordinator.executor.calls.incoming import Incoming, Phase, Result, Trace
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.executor.states import ShardStates
from shard_coordinator.link.call_frames import Outcome
from shard_coordinator.ownership.participants import Participants, StoreRequest
from shard_coordinator.ownership.shard import Shard

type Handle = Callable[[Incoming, Served, Shard, Any], Coroutine[Any, Any, Result]]
"""The stages that run inside this one. They get the `StoredValue` of `state`, if there is one."""


class Saves:
    """Connects the calls of one executor with its stores."""

    def __init__(self, states: ShardStates[Any] | None, participants: Participants) -> None:
        self._states: Final = states
        self._participants: Final = participants

    def stores_of(self, served: Served, shard: Shard) -> StoreRequest | None:
        """Return a call's use of the stores, or None if the executor has opened none."""
        stores, is_write = None, not served.method.read_only
        if self._states is not None and not served.method.once:  # `repeats` saves its own key
            stores = self._states.for_call(shard, is_write=is_write)
        if stores is None and (create := self._participants.new_store_request) is not None:
            stores = create(shard, is_write=is_write, has_state=self._has_state(served, shard))
        return stores

    def _has_state(self, served: Served, shard: Shard) -> bool:
        """Whether the handler counts as a user of the held values from its start."""
        if served.inputs or served.is_stream or served.method.once or self._states is None:
            return True
        return self._states.is_none(shard)

    async def handle_and_save(
        self, call: Incoming, served: Served, shard: Shard, stores: StoreRequest, handle: Handle
    ) -> Result:
        """The result is encoded before the save, so that it shows no later change."""
        if (opening := stores.open()) is not None:
            await opening
        with stores:
            if call.stream is not None:
                call.stream.wait_for_saves(stores.begin_stream())
            result = await handle(call, served, shard, stores.stored)
            if call.phase is not Phase.BEGUN:
                return result
            try:
                is_success = result[0] is Outcome.RETURNED
                saved = stores.wait(is_success=is_success, read_timeout_s=call.frame.left_s)
                if saved is not None:
                    await (saved if call.trace is None else _traced(saved, call.trace, served))
            except Exception as error:
                call.has_failed_save = True
                if served.is_stream and is_of_a_stop(error):
                    raise  # its reader may resume it
                is_unknown = isinstance(error, errors.OutcomeUnknown) or served.method.once
                text = f"the handler has run, but its save has not succeeded: {text_of(error)}"
                call.fail(Outcome.UNKNOWN if is_unknown else Outcome.NOT_SAVED, text)
                raise
            # The save is confirmed, even if the value is lost before the use has ended.
            stores.record_start()
            call.answer(*result)
        return result


async def _traced(saved: Awaitable[None], trace: Trace, served: Served) -> None:
    has_own_span = not (served.method.read_only or served.method.once)
    with trace.saving() if has_own_span else contextlib.nullcontext():
        await saved
