"""The sizes of a run, and what each part returns."""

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
    moves: int = 100
    skew_settle_s: float = 40.0
    skew_s: float = 8.0
    skew_namings: int = 51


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
    """One round's value of a figure."""

    figure: str
    app: str
    value: float
    unit: str


Measurements = AsyncIterator[Measurement]
