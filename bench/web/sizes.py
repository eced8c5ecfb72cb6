"""The amounts of work in the web benchmark, for the full run and for `--quick`.

The benchmark measures the ASGI middleware under uvicorn. It has several parts, which can be
selected by name on the command line. Each part repeats its measurement in several rounds.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Sizes:
    """The defaults are those of the full run."""

    rounds: int = 3
    """How often a measurement is repeated. The table shows the median and the range."""
    first_request_count: int = 50
    """Requests per round of the part `first`, which times the first request for a key."""
    new_key_count: int = 2_000
    """Keys per round of `new`, which measures throughput when every request is for a new key."""
    warm_key_count: int = 200
    """The keys among which callers pick in a comparison, unless it has one hot key."""
    room_count: int = 8
    """The WebSocket rooms of `rooms` and `rooms-proxy`."""
    warm_up_s: float = 1.0
    """Unmeasured traffic before the first round of a comparison."""
    turn_s: float = 2.0
    """How long each side of a comparison is measured in a round."""
    saves_s: float = 1.5
    """Long enough for a `SqlStore` to save a change, and to look for a further one."""
    rate_key_counts: tuple[int, ...] = (500, 100, 25, 5)
    """The keys that share the requests of `rates`. The most still fit the workers' `max_bytes`."""
    paced_turn_s: float = 4.0
    """How long each side of `rates` is measured in a round."""
    kept_key_count: int = 10_000
    """The keys that the worker of `memory` holds. This is the default `max_keys`."""
    cache_sizes_mib: tuple[int, ...] = (16, 64)
    """The values of `max_bytes` in `max-bytes`. The first is the default."""
    move_count: int = 100
    """Moves per round of `handoff`, which moves a busy key between two workers."""


QUICK: Final = Sizes(
    rounds=1,
    first_request_count=10,
    new_key_count=200,
    warm_key_count=32,
    room_count=2,
    warm_up_s=0.1,
    turn_s=0.3,
    saves_s=0.2,
    rate_key_counts=(20, 5),
    paced_turn_s=1.0,
    kept_key_count=200,
    cache_sizes_mib=(1,),
    move_count=10,
)
"""The sizes for `--quick`, which only checks that the benchmark works."""
