"""Confirmation prompts for irreversible or disruptive commands."""

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import click


def yes_option[F: Callable[..., Any]](function: F) -> F:
    """Add the `--yes` option to a command."""
    return click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")(function)


def has_terminal() -> bool:
    """Whether a user can answer a prompt."""
    return sys.stdin is not None and sys.stdin.isatty()


@contextmanager
def interrupted_by(number: signal.Signals) -> Iterator[None]:
    """Let a signal raise `KeyboardInterrupt`."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(number, previous)


def confirm(warning: str, name: str, *, skip: bool) -> None:
    """Require the user to type `name`, which is harder to do by accident than typing "y".

    Unless `skip` is set, raises `UsageError` if the input differs or stdin is not a terminal.
    """
    if skip:
        return
    if not has_terminal():
        raise click.UsageError(f"{warning} Confirmation required: pass --yes")
    # The event loop's own handler would act on Ctrl-C only after the user has answered.
    with interrupted_by(signal.SIGINT):
        typed = click.prompt(f"{warning} Type {name!r} to confirm", err=True)
    if typed != name:
        raise click.UsageError(f"expected {name!r}, got {typed!r}; nothing was changed")
