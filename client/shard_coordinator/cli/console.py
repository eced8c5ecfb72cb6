"""Writes data to stdout and messages to stderr."""

import contextlib
import sys

import click

from shard_coordinator.cli import errors as cli_errors


def print_data(text: str) -> None:
    """Print data to stdout."""
    if text:
        click.echo(for_stdout(text))


def for_stdout(text: str) -> str:
    """Return data unchanged for a pipe or a file, and without control characters for a terminal."""
    return cli_errors.escape_controls(text) if sys.stdout.isatty() else text


def print_status(text: str) -> None:
    """Print a status or error message to stderr."""
    if text:
        with contextlib.suppress(BrokenPipeError):  # A closed pipe must not end a change halfway.
            click.echo(cli_errors.printable(text), err=True)
