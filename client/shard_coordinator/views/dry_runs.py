"""The predicted effect of an operator's action."""

from msgspec import Struct


class RoomView(Struct, frozen=True):
    """The state of the remaining executors after others are emptied."""

    executors: int = 0  #: Number of remaining executors that accept shards.
    capacity: float = 0.0  #: Their total capacity.
    mean_before: float = 0.0  #: Current mean utilisation, including the executors to be emptied.
    mean_after: float = 0.0  #: Mean utilisation of the remaining executors.
    hottest_before: float = 0.0  #: Current highest utilisation.
    hottest_after: float = 0.0  #: Highest utilisation afterwards. Later balancing may lower it.
    hottest_executor: str | None = None  #: The busiest executor afterwards; null if none remains.
    mark: float | None = None
    """Highest `mean_after` allowed without `force`; null without capacities or a `high_mark`."""
    pinned: int = 0  #: Number of shards that stay until they are unpinned.
    unplaced: int = 0  #: Number of shards that no executor could take.
    has_capacity: bool = True  #: False if capacity is undeclared. Utilisation then equals load.


class DryRunAnswer(Struct, frozen=True):
    """The predicted effect of a change that was validated but not applied."""

    would: str = ""
    resource: str = ""
    creates: bool = False
    shards: int | None = None
    moved_load: float | None = None  # total load of the shards that would move
    room: RoomView | None = None  # set for actions that empty executors
    target_before: float | None = None  # utilisation of the destination of a move or pin
    target_after: float | None = None
