"""Leaves the end of a forwarded poll to its owner, whose response may be on its way.

An exiting forwarder asks for the end with the request `Control.END_POLL`. A new kind of frame would
make an older worker close the link, whereas it just rejects an unknown request.
"""

from typing import Final

from shard_coordinator.asgi.base.messages import Scope, Send
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.link.channels import Channel


class ForwardedPoll(Exchange):
    """A declared poll in the worker that forwards it."""

    _has_asked = False

    def __init__(self, scope: Scope, send: Send, channel: Channel) -> None:
        super().__init__(scope, send)
        self._channel: Final = channel

    def disconnect(self, now: float) -> None:
        """Ask the owner to end the poll."""
        if self.is_complete or self.is_reconnecting_stream(self._scope):
            super().disconnect(now)
        elif not self._has_asked:
            self._has_asked = True
            self._channel.ask_to_end_poll()
