"""The simulation that `python -m tests.sim --scope ending` runs, in which shards end.

It is the system simulation with an open namespace in every seed. Lookups create the shards, which
end when they are idle or finished. Setting `idle_ttl_s` selects that workload (`lookups.py`). A
seed determines the settings and the *script*, a numbered list of faults.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from tests.sim.system import rules
from tests.sim.system.config import IDLE_TTLS_S, draw_config
from tests.sim.system.system import Outcome, Scenario


def build_scenario(seed: int, only: Collection[int] | None = None) -> Scenario:
    """Build a seed's scenario, with its whole script or only the lines numbered in `only`."""
    idle_ttl_s = IDLE_TTLS_S[seed % len(IDLE_TTLS_S)]
    return Scenario(seed, only, config=replace(draw_config(seed), idle_ttl_s=idle_ttl_s))


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named safety rules disabled."""
    with rules.disabled(without):
        return build_scenario(seed, only).run()
