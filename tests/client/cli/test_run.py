"""`shardctl run` explains bad arguments before it joins. `tests/system` has the other tests."""

import pytest

from tests.client.cli_run import run_shardctl


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--", "true"], "no namespace selected"),
        (["-n", "jobs"], "Missing argument"),
        (["-n", "jobs", "--", "no-such-program"], "cannot run 'no-such-program'"),
        (["-n", "jobs", "--", "celery beat"], "leave out the quotes"),
        (["-n", "jobs", "--shard", "", "true"], "--shard takes"),
        (["-n", "jobs", "--shard", "\ufeffa", "true"], "byte order mark"),
        (["-n", "jobs", "--shard", "a", "--shards-from", "ls", "true"], "not both"),
        (["-n", "jobs", "--label", "gpu", "true"], "NAME=VALUE"),
        (["-n", "jobs", "--capacity", "0", "true"], "--capacity"),
        (["-n", "jobs", "--lock-dir", "/run/jobs", "true"], "needs a --name"),
        (["-n", "jobs", "--stop-signal", "GENTLE", "true"], "not a signal such as TERM"),
        (["-n", "jobs", "--stop-timeout", "0", "true"], "--stop-timeout"),
        (["-n", "jobs", "--shard", "a", "--shards-interval", "0", "true"], "0"),
        # The command's own options are not those of shardctl, even without `--`.
        (["-n", "jobs", "no-such-program", "--key", "k", "-o", "x", "--profile"], "cannot run"),
    ],
)
def test_bad_arguments_are_usage_errors(arguments, text):
    result = run_shardctl("run", *arguments)
    assert result.status == 2
    assert text in result.err
