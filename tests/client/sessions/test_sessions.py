"""Runs random sequences of `shardctl` commands against three real nodes and three executors.

A *session* is one such sequence, which uses every command that changes something at least `rounds`
times. It includes typos, outdated backup files, and repeated and interrupted commands. `Session`
checks after each command that no shard stopped unless a command required that, that the dry run
predicted the real run, that exit status 0 means the whole effect happened, and that a refused
command changed nothing.
"""

import pytest

from coordinator.core.moves.decisions import required_moves
from shard_coordinator.admin.transfer import operations
from tests.client import cli_run
from tests.client.sessions.cluster import SessionCluster
from tests.client.sessions.commands import COMMANDS
from tests.client.sessions.session import Session

# The last words of the commands that change neither the cluster nor a file that it could read.
READ_ONLY = {
    *("capacity", "check", "completion", "decision", "history", "list", "lookup", "plan", "show"),
    *("dashboard", "status", "use", "verify", "version", "wait", "wakes", "watch", "what-if"),
    "run",  # an executor, or a job: neither changes the cluster's facts
    *("drop", "retry"),  # of messages, which are only in the service's database
}


def test_sessions_use_every_command_that_is_not_read_only():
    all_commands = cli_run.commands_by_name()
    changing = {command for command in all_commands.values() if command.name not in READ_ONLY}
    assert changing == {all_commands[name] for name in COMMANDS}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=pytest.mark.long if n < 4 else pytest.mark.slow) for n in range(24)],
)
async def test_every_command_of_a_random_session_has_its_expected_effect(
    seed, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    # `shard import` loads shards from a file in batches. Small ones let it be interrupted halfway.
    monkeypatch.setattr(operations, "BATCH_RECORDS", 2)
    monkeypatch.setattr(required_moves, "SEARCH_INTERVAL_S", 0.0)  # so that no move starts late
    async with SessionCluster().running() as cluster:
        await Session(cluster, seed).run(rounds=2)
