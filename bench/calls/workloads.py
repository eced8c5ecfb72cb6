"""Who is measured under which load, and which of them the table compares."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from bench.calls.contenders import Contender, Site, Size
from bench.calls.owners import get, put_in_block

_LARGE_FACTOR: Final = 1000  # a large value's size, divided by a small one's
_RESTING_LARGE_BYTES: Final = 10_000


class Way(NamedTuple):
    """A contender that has not started yet."""

    label: str
    server: str
    start: Callable[[Site, str], Awaitable[Contender]]
    saves: bool = False
    """Whether each call adds one to a count in the table of a `SqlStore`."""


_in_block: Final = partial(Site.ask_stored, method=put_in_block)
CONTENDERS: Final = {
    "ask": Way("`ask`", "calls", Site.ask),
    "recorded": Way("`ask`, with a `LoadRecorder`", "recorded", Site.ask),
    "plain": Way("`ask`, to a `blocking.Executor`", "threads", Site.ask),
    "redis": Way("Redis", "redis", Site.redis),
    "grpc": Way("grpc.aio", "grpc", Site.grpc),
    "call": Way("`call` with aiohttp", "http", Site.call),
    "blocking": Way("`blocking.Router.ask`", "calls", Site.blocking_ask),
    "blocking-redis": Way("Redis, blocking", "redis", Site.blocking_redis),
    "many": Way("`ask_many`", "calls", Site.ask_many),
    "blocking-many": Way(
        "`blocking.Router.ask_many`", "calls", partial(Site.blocking_ask, is_batch=True)
    ),
    "receive": Way("`call_many` and `receive`", "http", Site.call_many),
    "pipeline": Way("A Redis pipeline", "redis", partial(Site.redis, is_batch=True)),
    "saved": Way("A direct change", "saved", Site.ask_stored, saves=True),
    "read": Way("A read", "saved", partial(Site.ask_stored, method=get)),
    "block": Way("A block", "saved", _in_block, saves=True),
    "update": Way("An `UPDATE` for each", "postgresql", Site.update),
    "once": Way("`ask`, with `once`", "once", Site.ask_once, saves=True),
    "transaction": Way("A transaction for each", "postgresql", Site.transaction),
    "saved-large": Way("A direct change", "large", Site.ask_stored, saves=True),
    "block-large": Way("A block", "large", _in_block, saves=True),
}
OTHER_SYSTEMS: Final = frozenset({"redis", "grpc", "postgresql"})
WITH_DATABASE: Final = frozenset({"saved", "once", "large", "postgresql"})
RESTING: Final = ("resting", "resting_large")
"""Like the two sets, these are names of servers."""


def size_of(server: str, base: Size) -> Size:
    """Return a server's size, in a run of this size."""
    return {
        "large": Size(max(1, base.key_count // 10), _LARGE_FACTOR * base.value_bytes),
        "resting": Size(2 * base.key_count, base.value_bytes),
        "resting_large": Size(base.key_count, _RESTING_LARGE_BYTES),
    }.get(server, base)


class Workload(NamedTuple):
    label: str
    callers: int
    value_bytes: int
    rows: Mapping[str, tuple[str, str]]
    """Our contender and its rival, by the row's label. `{}` stands for the stored value's size."""
    others: Sequence[str] = ()
    """With any, the workload has a column in the table of costs."""

    @property
    def contenders(self) -> list[str]:
        paired = [name for pair in self.rows.values() for name in pair]
        return list(dict.fromkeys([*paired, *self.others]))


_OTHERS: Final = ("grpc", "call", "recorded", "plain")
_PAIR: Final = ("ask", "redis")
_BLOCKING: Final = ("blocking", "blocking-redis")
WORKLOADS: Final = {
    "one": Workload("One caller", 1, 100, {"One caller": _PAIR}, _OTHERS + _BLOCKING),
    "64": Workload(
        "64 callers",
        64,
        100,
        {
            "64 callers": _PAIR,
            "A plain `def` handler": ("plain", "ask"),
            "`blocking.Router.ask`": _BLOCKING,
        },
        _OTHERS,
    ),
    "1000": Workload("1,000 callers", 1000, 100, {"1,000 callers": _PAIR}, _OTHERS),
    "large": Workload("100 KB", 64, 100_000, {"A request of 100 KB": _PAIR}, _OTHERS),
    "batch": Workload(
        "A batch", 1, 100, {"`ask_many`": ("many", "pipeline")}, ("blocking-many", "receive")
    ),
    "read": Workload("A read", 64, 100, {"`read_only` on a store": ("read", "ask")}),
    "saved": Workload(
        "A saved change",
        64,
        100,
        {"A saved change": ("saved", "update"), "A transaction on {}": ("block", "saved")},
    ),
    "saved-large": Workload(
        "A large value", 64, 100, {"A transaction on {}": ("block-large", "saved-large")}
    ),
    "once": Workload("With `once`", 64, 100, {"With `once`": ("once", "transaction")}),
}
