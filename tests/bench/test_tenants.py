"""The ledger of the comparison with database locks, and its check for jobs of former owners."""

import pytest

from bench.tenants import command
from bench.tenants.ledger import Ledger
from bench.tenants.scenes import QUICK


def ledger_of(*records):
    """Each record is a time, a worker and an event of tenant 7."""
    ledger = Ledger()
    for character in "".join(f"{record} 7\n" for record in records):
        ledger.read(character)  # a read may end anywhere in a line
    return ledger


def test_a_move_is_one_restart_with_a_gap():
    ledger = ledger_of("0 1 start", "1 1 job", "2 1 stop", "5 2 start", "6 2 job")
    assert (ledger.figures.restarts, ledger.figures.longest_gap_s) == (1, 3.0)
    assert ledger.former_owner_jobs == 0


def test_a_job_after_the_next_owners_start_is_counted():
    ledger = ledger_of("0 1 start", "1 2 start", "2 1 job", "3 1 stop")
    assert ledger.former_owner_jobs == 1
    assert ledger.counts == {1: 0, 2: 1}


def test_the_gap_of_a_lost_worker_counts_from_the_loss():
    ledger = ledger_of("0 1 start")
    ledger.record_loss(pid=1, at=2.0)
    ledger.read("9 1 stop 7\n12 2 start 7\n")
    assert ledger.figures.longest_gap_s == 10.0


@pytest.mark.parametrize(
    ("system", "failures"), [("Ours", ["former owners did 2 jobs"]), ("Redis", [])]
)
async def test_only_our_own_wrong_jobs_fail_the_run(tmp_path, monkeypatch, system, failures):
    async def run_part(*_):
        return 1

    monkeypatch.setattr(command, "run_part", run_part)
    result = await command.measure(tmp_path, ["faults"], [system], QUICK, rounds=2)
    assert result.failures == failures
    assert result.tables["tenants"].lines == [["Jobs done by a former owner, in all", "2"]]
