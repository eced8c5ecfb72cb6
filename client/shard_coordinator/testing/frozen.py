"""Test doubles for `Router` and `Shard` that need no coordinator or event loop."""

from collections.abc import Mapping
from types import TracebackType
from typing import Final, NoReturn, Self

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator.network.transport import TransportFailed
from shard_coordinator.ownership.activity import ShardTaskScope
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import HandleState, Shard
from shard_coordinator.routing.attempts import LookupResults
from shard_coordinator.routing.router import LOOKUP_TIMEOUT_S, Router
from shard_coordinator.routing.table import Owner
from shard_coordinator.wire.protocol import RoutedExecutor, RoutingAnswer

_FOREVER_S: Final = 1e9


class FrozenRouter(Router):
    """A router whose placement changes only when the test changes it. Entering it is optional."""

    def __init__(
        self,
        placement: Mapping[str, str],
        *,
        addresses: Mapping[str, str] | None = None,
        namespace: str = "test",
    ) -> None:
        super().__init__(["http://frozen.test"], namespace=namespace, transport=_NullTransport())
        self._addresses: Final = dict(addresses or {})
        self._placement: Final[dict[str, tuple[str, int]]] = {}
        self._parked: Final[dict[str, str]] = {}
        self._revision = 0
        for key, executor in placement.items():
            self._placement[key_text(key)] = (executor, len(self._placement) + 1)
        self._publish()

    def move(self, key: Key, to: str) -> Owner:
        """Assign the shard to another executor, with a higher epoch."""
        key = key_text(key)
        self._parked.pop(key, None)
        self._placement[key] = (to, self._revision + len(self._placement) + 1)
        self._publish()
        return self._require_owner(key)

    def park(self, key: Key, *, cause: str = "operator") -> None:
        """Park the shard. The other `cause` is "automatic"."""
        key = key_text(key)
        self._placement.pop(key, None)
        self._parked[key] = cause
        self._publish()

    def drop(self, key: Key) -> None:
        """Make the shard unassigned."""
        key = key_text(key)
        self._placement.pop(key, None)
        self._publish()

    async def lookup(self, key: Key, *, timeout_s: float = LOOKUP_TIMEOUT_S) -> Owner:
        """Return the owner, or raise `ShardParked` or `Unassigned` without waiting."""
        key = key_text(key)
        del timeout_s
        return self._require_owner(key)

    async def misdirected(self, key: Key, epoch: int) -> Owner | None:
        """Return the current owner without waiting."""
        del epoch
        return self.owner(key)

    def _new_asker(self) -> NoReturn:
        raise RuntimeError("a frozen router reaches no handlers; test calls in a `LocalCluster`")

    async def _wait_for_new_target(self, key: str, epoch: int) -> None:
        """There is nothing to refresh."""

    async def _look_up_many(self, keys: list[str], timeout_s: float) -> LookupResults:
        return await self._look_up_singly(keys, timeout_s)

    @property
    def is_stale(self) -> bool:
        """Always false."""
        return False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Do nothing: there are no connections to close."""

    def _require_owner(self, key: str) -> Owner:
        if (cause := self.park_cause(key)) is not None:
            detail = f"{key!r} is parked"
            raise errors.ShardParked(detail, cause=cause, reason="shard_parked", status=409)
        if (owner := self.owner(key)) is None:
            raise errors.Unassigned(f"{key!r} has no owner", reason="shard_unassigned", status=503)
        return owner

    def _publish(self) -> None:
        self._revision += 1
        executors = {executor for executor, _ in self._placement.values()}
        self._table.apply(
            RoutingAnswer(
                kind="snapshot",
                cursor=f"frozen:{self._revision}",
                executors={
                    name: RoutedExecutor(address=self._addresses.get(name, ""))
                    for name in sorted(executors)
                },
                owners=dict(self._placement),
                parked=sorted(self._parked),
                park_causes=dict(self._parked),
            )
        )
        self._is_ready.set()
        if self._on_change is not None:
            self._on_change()


def freeze(
    placement: Mapping[str, str],
    *,
    addresses: Mapping[str, str] | None = None,
    namespace: str = "test",
) -> FrozenRouter:
    """Create a router from executors by shard key and, optionally, addresses by executor.

    Example: `freeze({"orders": "e1"}, addresses={"e1": "10.0.0.1:80"})`.
    """
    return FrozenRouter(placement, addresses=addresses, namespace=namespace)


class LoneShard(Shard):
    """A shard handle that is owned until `lose` is called: `await on_start(LoneShard("jobs"))`."""

    __slots__ = ("_is_asked",)

    def __init__(
        self,
        key: Key,
        *,
        namespace: str = "test",
        epoch: int = 1,
        last_stop_was_clean: bool = False,
    ) -> None:
        now, lease = lease_now_s(), Lease()
        lease.renew(now, _FOREVER_S, _FOREVER_S)
        state = HandleState(key_text(key), epoch, lease, now)
        state.is_granted, state.last_stop_was_clean = True, last_stop_was_clean
        super().__init__(namespace, state, lease_now_s)
        self._is_asked = False

    def request_stop(self) -> None:
        """Ask a task that stops itself to return. `may_act()` stays true, and blocks may begin."""
        self._is_asked = True
        self.activity.notify()

    def _is_wanted(self, scope: ShardTaskScope | None) -> bool:
        return self._is_asked or super()._is_wanted(scope)

    def lose(self) -> None:
        """Make `may_act()` false, as after a lease expiry or a release."""
        self._state.is_granted = False
        self.activity.set_wanted(is_wanted=True)

    def adopt(self, epoch: int) -> None:
        """Raise the epoch without a restart."""
        if epoch <= self.epoch:
            raise ValueError(f"the new epoch must be greater than {self.epoch}, got {epoch}")
        self._state.epoch = epoch


class _NullTransport:
    """A transport that fails every request."""

    async def request(self, method: str, url: str, **_: object) -> NoReturn:
        raise TransportFailed(f"{method} {url}: a frozen router sends no requests", was_sent=False)

    async def close(self) -> None:
        pass
