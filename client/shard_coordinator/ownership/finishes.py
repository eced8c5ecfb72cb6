"""What the end of a finished shard means for its key's wake.

`Shard.finish` says that the key's work is done, so it cancels the wake. But its caller cannot know
what another request is about to add. Had that request come a moment later, it would have started
the key again and set its wake. So such an end asks `wake_in`, as an idle end does.

The kit also finishes shards for its own reasons, which say nothing about the key's work.
"""

from dataclasses import dataclass
from enum import Enum, auto


class Finish(Enum):
    """Why a shard has finished."""

    DONE = auto()
    """The key has no more work."""
    BESIDE_REQUEST = auto()
    """The program says so, but another request was in progress."""
    DURING_START = auto()
    """The program says so, but the shard then serves the requests that have started it."""
    UNUSED = auto()
    """The kit has no more use for the shard, in a program without wakes."""
    MISSING = auto()
    """The key's state was not found. A replica that lags may only seem to lack it."""


@dataclass(slots=True)
class FinishRecord:
    """Whether one run of a shard has finished, and why."""

    at: float | None = None
    """When `Shard.finish` takes effect. The shard is closed from then on."""
    reason: Finish = Finish.DONE
    was_unlisted: bool = False
    """Whether a list of keys finished the shard. If that is refused, its task must go on."""
