"""Decides whether a worker without a lease or a store should get its load balancer's requests.

If all workers failed their checks in an outage of the coordinator, the balancer would also drop the
routes that have no key. Such a worker therefore asks the others, and stays ready unless it is worse
off than they are. The leader makes the same comparison for a worker whose store fails.
"""

import asyncio
import random
from collections.abc import Sequence
from typing import Final

from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.link.control import Control
from shard_coordinator.routing.router import Router
from shard_coordinator.stored.health import StoreHealth

_ASKED_MAX: Final = 8
_TIMEOUT_S: Final = 1.0

NO_STORE: Final = StoreHealth(works=None, failing_s=0.0, worked_s=None, error="", has_probe=False)


def has_never_reached_store(store: StoreHealth) -> bool:
    """Whether the worker's settings may be wrong, so that a rollout must stop at it.

    Without a probe, only a request can show that the store works, so the worker needs requests.
    """
    return store.has_probe and store.worked_s is None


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
