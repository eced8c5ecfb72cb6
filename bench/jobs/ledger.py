"""The file to which each compared system's workers append their finished runs."""

from collections import defaultdict
from pathlib import Path
from typing import Final

TENANTS: Final = 300
JOB_S: Final = 0.5


def record_run(path: str, tenant: str, due_s: float, began_s: float) -> None:
    with Path(path).open("a") as file:
        file.write(f"{tenant} {due_s:.0f} {began_s - due_s:.3f}\n")


def delays_by_tenant(path: Path, due_s: int) -> dict[str, list[float]]:
    """Return how late each finished run of this due time began."""
    delays = defaultdict(list)
    for tenant, due, delay in map(str.split, path.read_text().splitlines()):
        if int(due) == due_s:
            delays[tenant].append(float(delay))
    return delays
