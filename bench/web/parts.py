"""What the parts of the web benchmark share: their input, `Sizes`, and output, `Measurement`.

The benchmark measures the ASGI middleware under uvicorn. Its application is the README's counter,
which counts the requests for each key. That runs in three versions: "sharded" keeps each count in
the worker that owns the key, "redis" keeps the counts in Redis, and "bare" has neither middleware
nor store.

A part is one experiment, which can be selected on the command line:

- `crash`: how long keys are unavailable after their worker is killed.
- `first`: the latency of the first request for a key.
- `new`: throughput when every request is for a new key.
- `warm`, `warm8`: throughput for keys that are already running, with 2 and with 8 workers.
- `handoff`: how long requests wait while their key moves to another worker.
- `skew`: how evenly the middleware and nginx's hash spread tenants of very unequal load. This part
  runs a CPU-bound application instead of the counter.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final, NamedTuple


@dataclass(frozen=True, slots=True)
class Sizes:
    """The amount of work in each part. The defaults are those of the full run."""

    rounds: int = 3
    """How often a measurement is repeated. The table shows the median and the range."""
    first_requests: int = 50
    """Requests per round of `first`."""
    new_keys: int = 2_000
    """Keys per round of `new`."""
    warm_s: float = 2.0
    """The duration of a round of `warm` or `warm8`."""
    moves: int = 100
    """Moves per round of `handoff`."""
    skew_warm_up_s: float = 40.0
    """Unmeasured traffic before the first round, in which the balancer learns the loads."""
    skew_round_s: float = 8.0
    """The duration of a round of `skew`."""
    skew_name_sets: int = 51
    """How many sets of tenant names to try. nginx's balance depends on the names, so `skew` uses
    the set with the median imbalance."""


QUICK: Final = Sizes(
    rounds=1,
    first_requests=10,
    new_keys=200,
    warm_s=0.5,
    moves=10,
    skew_warm_up_s=1.0,
    skew_round_s=1.0,
    skew_name_sets=3,
)
"""The sizes for `--quick`, which only checks that the benchmark works."""


class Measurement(NamedTuple):
    """One round's value for one cell of the result table."""

    row: str
    """The row's label, which says what was measured."""
    app: str
    """Selects the column: "sharded", "redis", "bare" or "nginx"."""
    value: float
    unit: str


Measurements = AsyncIterator[Measurement]
