"""Checks the arguments of `StoredValue.send` and `cancel`, and adds their notes to the block."""

import re
import secrets
import threading
import time
from datetime import timedelta
from typing import Any, Final, NamedTuple

from shard_coordinator._support.parsing.keys import Key, is_valid_key, key_text
from shard_coordinator.fencing.sql import require_table_name
from shard_coordinator.routing.methods import Method, codecs_of
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.notes import Cancelled, Sent
from shard_coordinator.stored.once.message_bodies import body_of
from shard_coordinator.stored.once.store_notes import StoreNotes, receiver_of
from shard_coordinator.stored.transactions.blocks import Block, block_around
from shard_coordinator.stored.transactions.noting import sql_backend

_AFTER_MAX_S: Final = 900_000_000.0  # so that a Unix time is not taken for a delay
_NAMESPACE: Final = re.compile(r"[A-Za-z0-9._-]{1,63}")


class Address(NamedTuple):
    """A message's receiver, as the program has given it."""

    key: Key
    namespace: str | None
    table: str | None


class _Ids:
    """Gives each message a higher ID, which orders those that are due in one millisecond."""

    def __init__(self) -> None:
        self._lock: Final = threading.Lock()
        self._last_ns = 0

    def next(self) -> str:
        with self._lock:
            at_ns = self._last_ns = max(self._last_ns + 1, time.time_ns())
        return f"{at_ns:016x}{secrets.token_hex(8)}"


_ids: Final = _Ids()


def open_block(cache: Cache, entry: Entry) -> Block:
    """Return the key's block. Outside one, a save could have a change without its message."""
    sql_backend(cache)
    if (block := block_around(entry)) is None:
        raise RuntimeError(
            "`send` and `cancel` must be saved together with a change; call them inside"
            " `stored.transaction()`, or in the handler of a method with `once=True`"
        )
    return block


def send(
    block: Block,
    to: Address,
    method: Method[Any, Any],
    request: object,
    *,
    after: float | timedelta,
    name: Key | None,
) -> None:
    """See `StoredValue.send`."""
    codecs_of(method)
    if not method.once:
        raise TypeError(f"a message needs a method with `once=True`, which {method.name!r} lacks")
    shard, key = block.entry.run.shard, _valid("a key", to.key)
    namespace = shard.namespace if to.namespace is None else to.namespace
    if not (isinstance(namespace, str) and _NAMESPACE.fullmatch(namespace)):
        raise ValueError(f"there can be no namespace {namespace!r:.80}")
    store, receiver = block.noting().store, receiver_of(shard).store
    is_local = False
    if receiver and namespace == shard.namespace and to.table in (None, receiver.table):
        store, is_local = _in_same_database(store, receiver), True
    if to.table is not None:
        require_table_name(to.table)
    after_s = _seconds(after)
    sent = Sent(
        id=_ids.next(),
        table=to.table or store.table,
        namespace=namespace,
        key=key,
        method=method.name,
        name="" if name is None else _valid("a message's name", name),
        body=store.bodies.seal(body_of(method, request)),
        after_s=after_s,
        is_announced=is_local and not after_s,
    )
    block.noting().add([Cancelled(sent.name), sent] if sent.name else [sent])


def cancel(block: Block, name: Key) -> None:
    """See `StoredValue.cancel`."""
    block.noting().add([Cancelled(_valid("a message's name", name))])


def _in_same_database(sender: StoreNotes, receiver: StoreNotes) -> StoreNotes:
    if sender is not receiver and sender.database.identity != receiver.database.identity:
        raise ValueError(
            f"the handlers with `once` read their messages in the database of {receiver.table},"
            f" but the store of {sender.table} has another URL"
        )
    return receiver


def _valid(what: str, key: Key) -> str:
    if not is_valid_key(text := key_text(key)):
        raise ValueError(f"{what} must be 1 to 256 bytes of printable text: {text!r:.80}")
    return str(text)


def _seconds(after: float | timedelta) -> float:
    if isinstance(after, timedelta):
        after = after.total_seconds()
    if not isinstance(after, int | float):
        raise TypeError(f"`after` must be seconds or a timedelta, got {type(after).__name__}")
    if not after <= _AFTER_MAX_S:
        raise ValueError(f"`after` is in seconds from now, and at most 28 years; got {after!r}")
    return max(0.0, after)
