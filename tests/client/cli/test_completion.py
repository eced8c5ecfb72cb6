"""`shardctl completion` prints a script with which a shell completes commands."""

import contextlib
import io
import subprocess

import pytest

from shard_coordinator.cli.commands import root
from tests.client.cli_run import run_shardctl


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_each_shell_gets_a_completion_script(shell):
    script = run_shardctl("completion", shell)
    assert script.status == 0
    assert f"_SHARDCTL_COMPLETE={shell}_complete" in script.out


def test_the_bash_script_has_valid_syntax():
    script = run_shardctl("completion", "bash")
    subprocess.run(["/bin/bash", "-n"], input=script.out, text=True, check=True, timeout=20)


def test_completions_follow_the_command_tree(monkeypatch):
    monkeypatch.setenv("_SHARDCTL_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "shardctl executor dr")
    monkeypatch.setenv("COMP_CWORD", "2")
    stdout = io.TextIOWrapper(io.BytesIO())  # click writes completions as bytes
    with contextlib.redirect_stdout(stdout), pytest.raises(SystemExit):
        root.run([])
    assert stdout.buffer.getvalue() == b"plain,drain\n"  # click's format: type,value
