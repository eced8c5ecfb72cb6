"""Decides whether a worker without a lease should still get requests from its load balancer.

If all workers failed their checks in an outage of the coordinator, the balancer would also drop the
routes that have no key. Such a worker therefore asks the others, and stays ready unless it is worse
off than they are.
"""

import asyncio
import random
from collections.abc import Sequence
from typing import Final

from shard_coordinator.asgi.link.control import Control
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.router import Router

_ASKED_MAX: Final = 8
_TIMEOUT_S: Final = 1.0


def is_worse_off(responses: Sequence[object], unreachable: int, workers: int) -> bool:
    """Whether another worker has a lease, or this one cannot reach half of all workers."""
    return True in responses or 2 * unreachable >= workers


async def compare_with_peers(
    router: Router, peers: PeerClient, own_name: str, unreachable: int
) -> bool:
    """Ask some other workers whether they have a lease. Return whether this one is worse off."""
    rows = router.executors().items()
    others = list({row.address for name, row in rows if name != own_name} - peers.departed)
    asked = random.sample(others, min(len(others), _ASKED_MAX))
    responses = await asyncio.gather(
        *(peers.ask(address, own_name, Control.HAS_LEASE, _TIMEOUT_S) for address in asked)
    )
    return is_worse_off(responses, unreachable, len(others) + 1)
