"""Runs `shardctl` in the test's process and captures its output."""

import contextlib
import io
import json
from dataclasses import dataclass

import click

from shard_coordinator.cli.commands import root

# The type of the captured stdout and stderr. A test can patch it to `FakeTerminal`.
OutputStream = io.StringIO


@dataclass(frozen=True)
class CommandResult:
    """The exit status and output of a command."""

    status: int
    out: str
    err: str

    @property
    def json(self):
        return json.loads(self.out)

    @property
    def lines(self):
        return self.out.splitlines()

    @property
    def rows(self):
        """The words of each line of stdout."""
        return [line.split() for line in self.lines]

    @property
    def warnings(self):
        return [line for line in self.err.splitlines() if line.startswith("warning: ")]


def run_shardctl(*arguments):
    """Run `shardctl`, and assert that it prints no traceback."""
    out, err = OutputStream(), OutputStream()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        status = root.run(list(arguments))
    assert "Traceback" not in err.getvalue()
    return CommandResult(status, out.getvalue(), err.getvalue())


def commands_by_name(group=root.shardctl, path=()):
    """Return every `shardctl` command by its full name, such as "shard list"."""
    by_path = {}
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            by_path |= commands_by_name(command, (*path, name))
        else:
            by_path[" ".join((*path, name))] = command
    return by_path


class FakeTerminal(io.StringIO):
    """A stream that claims to be a terminal. As stdin, its text is what the user types."""

    def isatty(self) -> bool:
        return True
