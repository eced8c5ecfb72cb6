"""Ends WebSockets, event streams and long polls where no stop of a shard does."""

from collections.abc import Iterable
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.asgi.sockets.exchange import SocketExchange
from shard_coordinator.asgi.sockets.message_hold import MessageHold
from shard_coordinator.executor.deadlines import CLEANUP_S, MESSAGE_S, NEVER
from shard_coordinator.ownership.activity import Activity

_POLL_S: Final = 0.05


def end_idle_connections(exchanges: Iterable[Exchange], hold: MessageHold) -> None:
    """End those that are not work, and hold further messages. Call this periodically."""
    now = lease_now_s()
    hold.update(now, until=NEVER, is_exiting=True)
    for exchange in exchanges:
        if isinstance(exchange, SocketExchange) and hold.keeps_open(exchange, now):
            continue
        if not exchange.is_work:
            exchange.disconnect(now)


async def close_connections(activity: Activity) -> None:
    """End a shard's connections before its state closes, each after its current message.

    Their handlers have the old state. They would go on confirming changes that are never saved, and
    would not meet the clients that connect after the restart.
    """
    exchanges = (use for use in activity.requests() if isinstance(use, Exchange))
    connections = [exchange for exchange in exchanges if exchange.is_repeatable]
    hold, ends_at = MessageHold(activity), lease_now_s() + MESSAGE_S + 2 * CLEANUP_S
    try:
        while connections and lease_now_s() < ends_at:
            end_idle_connections(connections, hold)
            await activity.wait_for_change(connections, _POLL_S)
            connections = list(filter(activity.is_open, connections))
    finally:
        hold.release()
    for connection in connections:
        connection.interrupt()
