"""The rows of `bench.scale` side by side: a line for each phase, and one for each cost.

Decides how they are laid out. Must not know which figures are good.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from bench.rows import Row, Table, shown
from bench.scale.run import Size

COLUMNS: Final = {
    "took": "took",
    "lag_p99": "lag p99",
    "lag_max": "max",
    "wall": "by the clock: p99, max",
    "memory": "memory",
}
BESIDES: Final = {
    "declare": ("memory_per_shard", "{} a shard"),
    "beats": ("beat_leader_cpu", "{} on the leader"),
    "plan": ("pass_from_first_to_last_slice", "{} a pass"),
}


def of_phases(size: Size, rows: Sequence[Row]) -> Table:
    """What each phase took, the worst of all nodes."""
    cells = {row.name.removesuffix(f"_{size.label}"): shown(row.value, row.unit) for row in rows}
    lines = []
    for phase in (name.removesuffix("_took") for name in [*cells] if name.endswith("_took")):
        walls = (cells.get(f"{phase}_lag_wall_{kind}", "") for kind in ("p99", "max"))
        cells[f"{phase}_wall"] = ", ".join(walls)
        name, words = BESIDES.get(phase, (f"{phase}_rehomed_after_expiry", "owned {} after expiry"))
        besides = words.format(cells[name]) if name in cells else ""
        if told := cells.get(f"{phase}_told_after_expiry"):
            besides = f"{cells[f'{phase}_shards']} {besides}, all told after {told}"
        lines.append([phase, *(cells.get(f"{phase}_{one}", "") for one in COLUMNS), besides])
    title = f"{size.shards:,} shards on {size.executors:,} executors, {size.kind}"
    return Table([title, *COLUMNS.values(), ""], lines)


def of_growth(costs: Iterable[str], rows: Sequence[Row]) -> Table:
    """Both fits of each cost."""
    cells = {row.name: shown(row.value, row.unit) for row in rows}
    return Table(
        ["cost", "exponent", "each one more"],
        [[name, cells[f"exponent_{name}"], cells[f"slope_{name}"]] for name in costs],
    )
