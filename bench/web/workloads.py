"""The workloads in which the middleware is compared with Redis and PostgreSQL."""

from functools import partial
from typing import Final

from bench.web.comparison import Comparison, Side
from bench.web.servers import REDIS_COUNTER, SHARDED_COUNTER, STORED_COUNTER, App
from bench.web.stores import Store
from bench.web.traffic import Broadcasts, Increments
from tests.rig.web_servers import WAIT_S

_SAVE_DELAY_S: Final = 1.0  # the default `save_within_s`
_STORED_LOSES: Final = "About 1 s of the worker's changes"
_REDIS_LOSES: Final = "Of a worker: nothing. Of Redis: everything"

_GENERATOR: Final = Side(
    SHARDED_COUNTER, "generator", "The worker's changes since each key's start"
)
_STORED: Final = Side(STORED_COUNTER, "`SqlStore`", _STORED_LOSES)
_INCR: Final = Side(REDIS_COUNTER, "Redis (redis-py)", _REDIS_LOSES)
_FAST_INCR: Final = Side(
    App("apps:shared_connection_counter", store=Store.REDIS), "Redis (minimal client)", _REDIS_LOSES
)

COUNTER: Final = {
    "warm": Comparison("2 workers", _GENERATOR, _INCR, Increments),
    "fast-client": Comparison("2 workers, faster client", _GENERATOR, _FAST_INCR, Increments),
    "warm8": Comparison("8 workers", _GENERATOR, _INCR, Increments, workers=8),
    "proxy8": Comparison(
        "8 servers behind HAProxy", _GENERATOR, _INCR, Increments, workers=8, has_proxy=True
    ),
    "hot": Comparison(
        "One hot key",
        _STORED,
        _INCR,
        partial(Increments, has_one_key=True, saved_within_s=WAIT_S),
    ),
}


def document_apps(size_kb: int) -> tuple[App, App]:
    """Return the applications that keep documents of this size in SQLite and in Redis."""
    size = (("DOCUMENT_BYTES", str(1000 * size_kb)),)
    stored = App("document_apps:stored_documents", key_prefix="/count/", variables=size)
    redis = App("document_apps:redis_documents", store=Store.REDIS, variables=size)
    return stored, redis


def _compare_documents(size_kb: int) -> Comparison:
    stored, redis = document_apps(size_kb)
    return Comparison(
        f"{size_kb} KB",
        Side(stored, "`SqlStore`", _STORED_LOSES),
        Side(redis, "Redis (redis-py)", _REDIS_LOSES),
        partial(Increments, saved_within_s=WAIT_S),
        lead_in_s=_SAVE_DELAY_S,
    )


DOCUMENTS: Final = {"document20": _compare_documents(20), "document200": _compare_documents(200)}

_COMMITTED: Final = Side(
    App("apps:committed_counter", store=Store.POSTGRESQL, key_prefix="/count/"),
    "`SqlStore`",
    "No confirmed write",
)
_UPDATE: Final = Side(
    App("apps:postgresql_counter", store=Store.POSTGRESQL), "row update", "No confirmed write"
)

COMMITS: Final = {
    "commit": Comparison("Many keys", _COMMITTED, _UPDATE, partial(Increments, saved_within_s=0)),
    "commit-hot": Comparison(
        "One hot key", _COMMITTED, _UPDATE, partial(Increments, has_one_key=True, saved_within_s=0)
    ),
}

_OWNED_ROOMS: Final = Side(
    App("room_apps:sharded_rooms", key_prefix="/rooms/"),
    "middleware",
    "The worker's connections, and all those of its rooms",
)
_PUBSUB: Final = Side(
    App("room_apps:redis_rooms", store=Store.REDIS),
    "Redis (redis-py)",
    "Of a worker: its connections. Of Redis: all messages until it is back",
)

ROOMS: Final = {
    "rooms": Comparison("2 workers", _OWNED_ROOMS, _PUBSUB, Broadcasts),
    "rooms-proxy": Comparison(
        "2 servers behind HAProxy", _OWNED_ROOMS, _PUBSUB, Broadcasts, has_proxy=True
    ),
}
