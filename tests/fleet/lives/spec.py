"""Draws the parameters of a life from its seed."""

import random
from dataclasses import dataclass, replace

DEPLOYS = ("rolling", "surge", "blue_green", "restart_all")
CHANGES = ("scale_out", "scale_in", "crash", "drain", "election", "new_tenants")
FAULTS = ("broken_tenant", "broken_worker", "bad_release")


@dataclass(frozen=True)
class Spec:
    seed: int = 0
    kind: str = "task"
    """`task` is the README's, `blocks` marks its work with `in_use()`, and `job` is scheduled."""
    workers: int = 2
    tenants: int = 4
    loads: str = "none"
    """`none`, `idle`, `busy`, or `units`, which are reported without a capacity."""
    utilisation: float = 0.35
    skew: float = 0.0
    every_s: int = 10
    """The time between a tenant's pieces of work."""
    stable_names: bool = True
    versions: bool = False
    pace_s: int = 10
    """The time between the steps of a deploy."""
    fault_s: int = 180
    events: str = ""
    """Their names, separated by commas."""


def draw(seed):
    rng = random.Random(seed)
    kind = rng.choice(["task", "blocks", "job"])
    loads = ["idle", "busy"] if kind == "job" else ["none", "none", "idle", "busy", "units"]
    spec = Spec(
        seed=seed,
        kind=kind,
        workers=rng.choice([1, 2, 2, 2, 3, 3, 3, 4, 5, 6]),
        tenants=int(301 ** rng.random()),
        loads=rng.choice(loads),
        utilisation=round(rng.uniform(0.15, 0.45), 2),
        skew=rng.choice([0, 0.5, 1]),
        every_s=rng.choice([10, 30]),
        stable_names=rng.random() < 0.5,
        versions=rng.random() < 0.5,
        pace_s=rng.choice([3, 10, 30, 60]),
        fault_s=rng.choice([180, 360]),
        events=",".join(rng.choices(DEPLOYS + CHANGES + FAULTS, k=rng.randint(1, 3))),
    )
    return replace(spec, every_s=30) if spec.tenants > 60 else spec
