"""Prepares a request to wait for a slot, in a worker with `max_concurrent_requests`.

A request whose client has left should not run. ASGI reports that only after the request's body, so
a small body is read in advance. The next message can then only be the disconnect, and waiting for
it consumes nothing that the application or another worker needs. A large body stays unread.
"""

from typing import Final

from shard_coordinator.asgi.messages import Message, Receive, Scope
from shard_coordinator.asgi.polls import is_long_poll

CLAIM: Final = "shard_coordinator.claim"
"""The scope key of the request's `Claim`."""
WAITED_S: Final = "shard_coordinator.waited_s"
"""In a forwarded scope: how much of `timeout_s` the request has already used."""
SESSION: Final = "shard_coordinator.session"
"""In the scope of a `Sticky` request: a number for its session, by which sessions take turns."""

SMALL_BODY_BYTES: Final = 64 * 1024


def needs_slot(scope: Scope) -> bool:
    """Whether a keyed request counts toward the limit."""
    return scope.get("type") == "http" and not is_long_poll(scope)


async def read_small_body(receive: Receive) -> Message:
    """Return a body in one message, or its beginning if it turns out large, or a disconnect."""
    body = bytearray()
    while (message := await receive())["type"] == "http.request":
        body += message.get("body", b"")
        if not message.get("more_body") or len(body) > SMALL_BODY_BYTES:
            return {**message, "body": bytes(body)}
    return message


def is_last_of_body(first: Message | None) -> bool:
    """Whether only a disconnect can follow the message that was read in advance."""
    return first is not None and not first.get("more_body")


async def wait_for_disconnect(receive: Receive) -> bool:
    """Return True once the client has left. The whole body must have been read."""
    try:
        return bool((await receive())["type"] == "http.disconnect")
    except Exception:  # noqa: BLE001 - from an outer middleware; the application will get it too
        return False
