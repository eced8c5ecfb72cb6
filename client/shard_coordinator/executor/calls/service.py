"""Opens and closes the parts that serve an executor's methods: its port and its courier."""

from collections.abc import Callable
from typing import Any, Final

from shard_coordinator.executor.background import BackgroundTasks
from shard_coordinator.executor.calls.courier import Courier
from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.executor.calls.methods import Served, has_once
from shard_coordinator.executor.calls.port import CallPort
from shard_coordinator.executor.calls.stages import Stages
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.states import ShardStates
from shard_coordinator.ownership.load import LoadRecorder
from shard_coordinator.routing.interceptors import OwnerInterceptor
from shard_coordinator.routing.receipts import Receiver
from shard_coordinator.routing.router import Router


class CallService:
    """Serves the methods that are in `served` when it opens. Without any, it opens nothing."""

    def __init__(
        self,
        served: dict[str, Served],
        components: Components,
        receiver: Receiver,
        states: ShardStates[Any] | None,
        recorder: LoadRecorder | None,
        *,
        interceptors: tuple[OwnerInterceptor, ...],
        new_router: Callable[[], Router],
    ) -> None:
        self._served: Final = served
        self._components: Final = components
        self._receiver: Final = receiver
        self._states: Final = states
        self._recorder: Final = recorder
        self._interceptors: Final = interceptors
        self._new_router: Final = new_router
        self._courier: Courier | None = None
        self.port: CallPort | None = None

    @property
    def has_methods(self) -> bool:
        """Whether any handler is registered."""
        return bool(self._served)

    async def open(self, timeout_s: float, tasks: BackgroundTasks, *, is_simulated: bool) -> None:
        """Begin to take calls, and put the port's address into the executor's profile."""
        if not self.has_methods:
            return
        profile = self._components.profile
        stages = Stages(
            self._served,
            self._components.runner,
            self._receiver,
            self._states,
            self._recorder,
            namespace=profile.namespace,
            interceptors=self._interceptors,
        )
        begin = await self._start_courier(stages.begin, tasks)
        self.port = CallPort(self._components, stages, begin)
        profile.call_address = await self.port.open(timeout_s, is_simulated=is_simulated)

    async def close(self, *, is_killed: bool) -> None:
        """Close what `open` has opened, even if it has failed halfway."""
        if self.port is not None:
            await self.port.close(is_killed=is_killed)
        if self._courier is not None:
            await self._courier.stop()

    async def _start_courier(
        self, begin: Callable[[Incoming], None], tasks: BackgroundTasks
    ) -> Callable[[Incoming], None]:
        """Return what takes the executor's calls."""
        if self._states is None or self._states.once_store is None or not has_once(self._served):
            return begin
        courier = self._courier = Courier(
            self._states.once_store,
            self._served,
            begin,
            namespace=self._components.profile.namespace,
            runner=self._components.runner,
            router=self._new_router(),
        )
        await courier.start()
        tasks.spawn(courier.run())
        return courier.begin
