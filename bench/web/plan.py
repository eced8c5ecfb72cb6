"""The sizes of the web benchmark's parts, and the measurements that each part yields."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final, NamedTuple


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much each part does in one round."""

    rounds: int = 3
    first_requests: int = 50
    new_keys: int = 2_000
    warm_s: float = 2.0
    """How long requests are sent for keys that are already running."""
    moves: int = 100
    skew_settle_s: float = 40.0
    """Unmeasured traffic before the first round, in which the balancer learns the loads."""
    skew_s: float = 8.0
    skew_namings: int = 51
    """Sets of tenant names to try on nginx's hash. The one with the median imbalance is used."""


QUICK: Final = Sizes(
    rounds=1,
    first_requests=10,
    new_keys=200,
    warm_s=0.5,
    moves=10,
    skew_settle_s=1.0,
    skew_s=1.0,
    skew_namings=3,
)


class Measurement(NamedTuple):
    """One round's value for the table row `figure` and the column of `app`."""

    figure: str
    app: str
    value: float
    unit: str


Measurements = AsyncIterator[Measurement]
