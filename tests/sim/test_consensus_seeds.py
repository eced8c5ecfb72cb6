"""The consensus simulation passes 200 seeds and is deterministic.

A seed determines the cluster's parameters and a script of faults. `without` disables *patches*,
this project's fixes to its Raft library; `test_patches.py` shows why each is needed. For more
seeds, run `python -m tests.sim --seeds 0-9999`.
"""

import sys
from dataclasses import asdict, replace

import pytest

from coordinator.consensus.patches import adaptive_timeout
from tests.sim import consensus, network
from tests.sim.consensus import run_seed
from tests.sim.other_process import outcome_in_another_process
from tests.sim.runner import RunOptions, repeat_command, run

pytestmark = pytest.mark.long

SEEDS = range(200)


@pytest.mark.timeout(600)
def test_two_hundred_seeds_of_faults_break_no_invariant():
    summary = run(RunOptions(SEEDS, jobs=2), sys.stderr)
    failure = summary["first_failure"]
    assert failure is None, f"{failure}; repeat: {repeat_command(failure['seed'], without=())}"
    assert summary["seeds"] == 200
    # Lower bounds on the totals of all seeds, so that a simulation that does little cannot pass.
    assert summary["crashes"] > 400
    assert summary["wipes"] > 115  # nodes that lost all their state
    assert summary["recoveries"] > 15  # elections that reported a possible loss of entries
    assert summary["member_changes"] > 400
    assert summary["partitions"] > 800
    assert summary["terms"] > 600
    assert summary["committed"] > 60_000
    assert summary["confirmations"] > 8000  # leadership confirmations for reads
    assert summary["operations"] > 20_000


# Regression seeds, with the parameter overrides that reproduce each failure.


@pytest.fixture
def constant_timeouts(monkeypatch):
    """Some seeds reach their case only if delays do not lengthen the timeouts of leadership."""
    monkeypatch.setattr(adaptive_timeout, "EXTRA_MAX_S", 0.0)


@pytest.mark.parametrize(
    ("without", "expected"),
    [((), None), (("ack-term",), "two leaders in term")],
    ids=["all patches", "without ack-term"],
)
def test_duplicate_vote_does_not_elect_a_second_leader(monkeypatch, without, expected):
    # Five nodes, with 15 % of the messages duplicated up to 1 s later. Without the `ack-term`
    # patch, a duplicated vote counts twice. The parameters of seed 29 with the faults of seed 9
    # show that.
    config = replace(
        consensus.draw_config(seed=29), size=5, stray_ratio=0.15, fault_every_s=(0.1, 0.6)
    )
    monkeypatch.setattr(consensus, "draw_config", lambda _seed: config)
    monkeypatch.setattr(network, "STRAY_S", 1.0)
    violation = run_seed(seed=9, without=without).violation
    if expected is None:
        assert violation is None
    else:
        assert expected in violation


@pytest.mark.usefixtures("constant_timeouts")
def test_node_catches_up_once_snapshot_chunks_stop_being_duplicated():
    assert run_seed(seed=7244).violation is None  # a seed that duplicates snapshot chunks


def test_a_removal_counts_although_its_leader_loses_power_right_after_announcing_it():
    assert run_seed(seed=205562).violation is None


@pytest.mark.parametrize("seed", [3, 12])
def test_a_seed_repeats_exactly_in_another_process(seed):
    assert outcome_in_another_process("consensus", seed) == asdict(run_seed(seed))
