"""Reads a recorded day: the load of each shard in each step of time."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import fsum, inf
from pathlib import Path
from random import Random
from typing import Final, Self

from shard_coordinator.admin.transfer.sheet import NoHeaderError, Row, Sheet
from shard_coordinator.errors import BadFile
from tests.rig.load_snapshots import read_sheet

HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S
WARM_UP_S: Final = HOUR_S
"""The beginning of a recording, which is played but not scored."""
SAMPLE_S: Final = 10
"""The time between two scored moments."""

Loads = Mapping[str, float]


@dataclass(frozen=True, slots=True)
class Recording:
    """The shards' loads over time. A shard's key is the index of its row in the file."""

    name: str
    step_s: int
    steps: Sequence[Loads]

    @property
    def seconds(self) -> int:
        return self.step_s * len(self.steps)

    @property
    def has_scored_load(self) -> bool:
        scored = range(WARM_UP_S, self.seconds, SAMPLE_S)
        return any(any(self.loads_at(second).values()) for second in scored)

    def loads_at(self, second: int) -> Loads:
        return self.steps[second // self.step_s]

    def scaled_to(self, mean_total: float) -> Self:
        """Return the recording in a unit in which all shards together have this mean load."""
        total = fsum(fsum(loads.values()) for loads in self.steps)
        factor = mean_total * len(self.steps) / total
        return self.shaped(lambda _: factor)

    def shaped(self, factor_at: Callable[[int], float]) -> Self:
        """Multiply each step's loads by the factor for the second at which it begins."""
        steps = []
        for index, loads in enumerate(self.steps):
            factor = factor_at(index * self.step_s)
            steps.append({key: load * factor for key, load in loads.items()})
        return replace(self, steps=steps)

    def draw(self, number: int) -> Self:
        """Draw 0 is the recording. Any other has nine tenths of its rows, in another order.

        A single move changes the rest of a run, so one run says little about a rule.
        """
        if not number:
            return self
        keys = list(self.steps[0])
        kept = Random(number).sample(keys, len(keys) - len(keys) // 10)
        steps = [{str(row): loads[key] for row, key in enumerate(kept)} for loads in self.steps]
        drawn = replace(self, steps=steps)
        return drawn if drawn.has_scored_load else self


def day_name(path: Path) -> str:
    return path.name.removesuffix(".gz").removesuffix(".csv")


def read_recording(path: Path, hours: int, copies: int = 1) -> Recording:
    """Read the first hours of a CSV file of key,step_s,loads. Raises BadFile or OSError.

    With several `copies` of each row, each starts at a random step and wraps around at the end.
    """
    try:
        sheet = read_sheet(path, required=("step_s", "loads"))
    except NoHeaderError:
        raise BadFile(f"{path.name} needs a header with the columns key,step_s,loads") from None
    if not sheet.rows:
        raise BadFile(f"{sheet.name} has no rows; add one for each shard")
    series = [_parse_loads(sheet, row) for row in sheet.rows]
    step_s = sheet.number(sheet.rows[0], "step_s")
    if step_s < SAMPLE_S or step_s % 1:
        raise sheet.error(sheet.rows[0], f"step_s must be a whole number of at least {SAMPLE_S}")
    for row, loads in zip(sheet.rows, series, strict=True):
        if sheet.number(row, "step_s") != step_s or len(loads) != len(series[0]):
            expected = f"a step_s of {step_s:g} and {len(series[0])} loads"
            raise sheet.error(row, f"expected {expected}, as in the first row")
    if copies > 1:
        random = Random(0)
        series = [_shifted(loads, random) for loads in series * copies]
    step_count = min(len(series[0]), int(hours * HOUR_S / step_s))
    steps = [
        {str(index): loads[step] for index, loads in enumerate(series)}
        for step in range(step_count)
    ]
    recording = Recording(day_name(path), int(step_s), steps)
    if not recording.has_scored_load:
        raise BadFile(f"{sheet.name} has no load after the first hour, which is only a warm-up")
    return recording


def _shifted(loads: list[float], random: Random) -> list[float]:
    first = random.randrange(len(loads)) if loads else 0
    return loads[first:] + loads[:first]


def _parse_loads(sheet: Sheet, row: Row) -> list[float]:
    try:
        loads = [float(text) for text in sheet.text(row, "loads").split()]
    except ValueError as error:
        raise sheet.error(row, f"loads must be numbers with spaces between them: {error}") from None
    if not all(0.0 <= load < inf for load in loads):
        raise sheet.error(row, "loads must be finite and not negative")
    return loads
