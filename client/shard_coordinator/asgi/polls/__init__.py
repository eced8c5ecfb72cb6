"""Ends the requests that `long_polls` names, without losing what their handlers take.

A handler that outlives its request takes the next item, which then reaches nobody. So only the
worker that runs the handler ends a poll: `quiet` chooses the moment, and `exchange` ends it.
`blocks` protects a handler that has taken an item. In a worker that only forwards the poll,
`forwarded` asks the owner to end it, and passes on the result.
"""

from shard_coordinator.asgi.polls.exchange import PollExchange
from shard_coordinator.asgi.polls.forwarded import ForwardedPoll

__all__ = ["ForwardedPoll", "PollExchange"]
