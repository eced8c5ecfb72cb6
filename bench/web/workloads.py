"""The workloads in which the middleware is compared with Redis and PostgreSQL."""

from functools import partial
from typing import Any, Final

from bench.web.comparison import Comparison, Side
from bench.web.servers import REDIS_COUNTER, SHARDED_COUNTER, STORED_COUNTER, App
from bench.web.stores import Store
from bench.web.traffic import Broadcasts, Checks, Increments
from tests.rig.web_servers import WAIT_S

RESPONDS_FIRST: Final = "`SqlStore` that responds first"
_SAVE_DELAY_S: Final = 1.0  # the default `save_within_s`
_STORED_LOSES: Final = "About 1 s of the worker's changes"
_REDIS_LOSES: Final = "Of a worker: nothing. Of Redis: everything"

_GENERATOR: Final = Side(
    SHARDED_COUNTER, "generator", "The worker's changes since each key's start"
)
_STORED: Final = Side(
    App("apps:early_counter", key_prefix="/count/"), RESPONDS_FIRST, _STORED_LOSES
)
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
        partial(Increments, key_count=1, saved_within_s=WAIT_S),
    ),
}


def document_apps(size_kb: int) -> tuple[App, App]:
    """Return the applications that keep documents of this size in SQLite and in Redis."""
    size = (("DOCUMENT_BYTES", str(1000 * size_kb)),)
    stored = App("document_apps:early_documents", key_prefix="/count/", variables=size)
    redis = App("document_apps:redis_documents", store=Store.REDIS, variables=size)
    return stored, redis


def _compare_documents(size_kb: int) -> Comparison:
    stored, redis = document_apps(size_kb)
    return Comparison(
        f"{size_kb} KB",
        Side(stored, RESPONDS_FIRST, _STORED_LOSES),
        Side(redis, "Redis (redis-py)", _REDIS_LOSES),
        partial(Increments, saved_within_s=WAIT_S),
        lead_in_s=_SAVE_DELAY_S,
    )


DOCUMENTS: Final = {"document20": _compare_documents(20), "document200": _compare_documents(200)}

_COMMITTED: Final = Side(STORED_COUNTER._replace(store=Store.POSTGRESQL), "`SqlStore`")
_UPDATE: Final = Side(App("commit_apps:postgresql_counter", store=Store.POSTGRESQL), "row update")
_SAVED: Final = partial(Increments, saved_within_s=0)
_LARGE: Final = (("DOCUMENT_BYTES", "200000"),)
_LARGE_KEY_COUNT: Final = 100  # these fit the workers' default `max_bytes`

_compare_commits: Final = partial(Comparison, shows_database=True)
_compare_briefly: Final = partial(_compare_commits, is_short=True)


def _variant(side: Side, **changes: Any) -> Side:
    return side._replace(app=side.app._replace(**changes))


COMMITS: Final = {
    "commit": _compare_commits("Many keys", _COMMITTED, _UPDATE, _SAVED),
    "commit-hot": _compare_commits(
        "One hot key", _COMMITTED, _UPDATE, partial(_SAVED, key_count=1)
    ),
    "commit-delay": _compare_briefly(
        "1 ms to the database",
        _variant(_COMMITTED, store=Store.DISTANT_POSTGRESQL),
        _variant(_UPDATE, store=Store.DISTANT_POSTGRESQL),
        _SAVED,
    ),
    "commit-proxy": _compare_briefly(
        "Routed to the owner", _COMMITTED, _UPDATE, _SAVED, has_proxy=True
    ),
    "commit-single": _compare_briefly(
        "One caller", _COMMITTED, _UPDATE, partial(_SAVED, caller_count=1)
    ),
    "commit-large": _compare_briefly(
        "Values of 200 KB",
        _variant(_COMMITTED, factory="document_apps:stored_documents", variables=_LARGE),
        _variant(_UPDATE, factory="commit_apps:postgresql_documents", variables=_LARGE),
        partial(_SAVED, key_count=_LARGE_KEY_COUNT),
    ),
    "commit-sqlite": _compare_briefly(
        "SQLite",
        _variant(_COMMITTED, store=Store.SQLITE),
        _variant(_UPDATE, factory="commit_apps:sqlite_counter", store=Store.SQLITE),
        _SAVED,
    ),
    "commit-def": _compare_briefly(
        "`def` handlers",
        _variant(_COMMITTED, factory="commit_apps:threaded_stored_counter"),
        _variant(_UPDATE, factory="commit_apps:threaded_postgresql_counter"),
        _SAVED,
    ),
    "commit-unchanged": _compare_briefly(
        "A POST that changes nothing",
        _COMMITTED,
        _UPDATE._replace(name="row read"),
        partial(Checks, saved_within_s=0),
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
