"""How the causes of a cut-off differ.

A store that fails is compared only with the successful calls of other workers, because an idle one
may not have noticed an outage. Even a majority is cut off for it, because it could load no key.
While such a worker has unsaved changes, its busy shards stay: the time limit of a move would
discard those changes.

A health check may fail only because its worker is busy, and the workers that take its shards would
then fail too. So for health checks, at most half of a pool is emptied, and only as far as the
others have room.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from coordinator.core.model.actions import CutOff


class Emptied(Enum):
    """When a cut-off worker must give up its shards."""

    ALWAYS = auto()
    WHILE_BLAMED = auto()
    """Only while it fails and a peer works."""
    NEVER = auto()


class Limit(Enum):
    """How many workers may be cut off. In any case, each pool keeps one in service."""

    HALF_OF_NAMESPACE = auto()
    """It applies while the side of each broken link is chosen."""
    HALF_OF_POOL = auto()
    """Those that are emptied for other causes count too."""
    NONE = auto()


class Returns(Enum):
    """When a cut-off ends."""

    AFTER_DELAY = auto()
    """Its fault must stay away for a delay, which doubles at each relapse."""
    AT_ONCE = auto()


class Rules(NamedTuple):
    """How the leader treats one cause."""

    emptied: Emptied
    limit: Limit
    returns: Returns
    description: str
    """The words after "cut off" in a message."""


RULES: Final = {
    CutOff.UNREACHABLE: Rules(
        emptied=Emptied.ALWAYS,
        limit=Limit.HALF_OF_NAMESPACE,
        returns=Returns.AFTER_DELAY,
        description="from other workers",
    ),
    CutOff.NO_STORE: Rules(
        emptied=Emptied.WHILE_BLAMED,
        limit=Limit.NONE,
        returns=Returns.AFTER_DELAY,
        description="from its store",
    ),
    CutOff.UNHEALTHY: Rules(
        emptied=Emptied.WHILE_BLAMED,
        limit=Limit.HALF_OF_POOL,
        returns=Returns.AFTER_DELAY,
        description="for its failing health check",
    ),
    CutOff.NEVER_HEALTHY: Rules(
        emptied=Emptied.NEVER,
        limit=Limit.NONE,
        returns=Returns.AT_ONCE,
        description="until its health check passes",
    ),
}
