"""The cells in which a promise does not hold, and the words with which the manual says so."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.ways.programs import commands, requests, tasks, web
from tests.ways.setups import OWN_FINALLY

STRICT_PROMISES = ("waits", "saved", "whole", "once", "unclean", "reported", "kept", "true")
"""Breaking these loses or repeats work, or hides that. Words in the manual are no excuse here."""


@dataclass(frozen=True)
class Documented:
    promises: tuple[str, ...]
    covers: Callable
    page: str  # in docs/
    quote: str
    example: str  # a scene that breaks the first of the promises
    harmed_program: str | None = None
    """A test of a correct program that a repair would break.

    An exception to a strict promise needs one, unless all its scenes exceed their time limit.
    """


def _runs_in_thread(scene):
    return scene.way.is_plain or scene.body == "thread"


def _is_cut_like_a_poller(scene):
    outlasts_exit = scene.stop.name == "exit" and scene.length_s > 5
    is_use_in_task = scene.program in (tasks.UseInTask, tasks.TransactionInTask)
    return is_use_in_task and (outlasts_exit or not scene.is_in_time)


def _is_not_measured(scene):
    """To measure a handler would double the load of a program that calls `add_load` in it."""
    is_own_code = issubclass(scene.program, requests.InUse | requests.Receive | tasks.GeneratorTask)
    return is_own_code or (scene.role in ("start", "stop") and scene.setup is not OWN_FINALLY)


EXCEPTIONS = {
    "a thread outlasts its limit": Documented(
        ("alone",),
        lambda scene: _runs_in_thread(scene) and not scene.is_in_time,
        "workers/running-work.md",
        "A thread cannot be cancelled, so it must stop when `shard.may_act()` is false",
        example="plain job / store / drain / hung",
    ),
    "stop code outlasts its limit": Documented(
        ("alone",),
        lambda scene: scene.role == "stop" and not scene.is_in_time,
        "workers/running-work.md",
        "If a save exceeds its limit, the next owner starts without it",
        example="stop code / callbacks / drain / hung",
    ),
    "a task's use of a store may be a poller's": Documented(
        ("waits", "reported"),
        _is_cut_like_a_poller,
        "workers/running-work.md",
        "A `Stored.use` block in a task counts only for its first 20 s, and for at most 5 s of an"
        " exit",
        example="task's Stored.use / store / exit / late_block",
        harmed_program="tests/client/executor/shards/test_default_waits.py"
        "::test_a_poller_that_holds_its_stored_cursor_delays_no_move",
    ),
    "a drain shows no short wait": Documented(
        ("shown",),
        lambda scene: scene.program in (commands.Command, web.Socket),
        "draining.md",
        "It omits the short waits for a WebSocket's message and for a command's exit",
        example="WebSocket / store / drain / over",
    ),
    "a program measures its own handlers": Documented(
        ("cpu",),
        _is_not_measured,
        "workers/load.md",
        "For other work, name the shard",
        example="in_use / store / none / cpu",
    ),
    "a store has no Flask context": Documented(
        ("flask",),
        lambda scene: scene.setup.has_store and scene.role in ("start", "stop"),
        "workers/frameworks.md",
        "The functions of a `Stored` have no context",
        example="plain start / plain store / none / flask",
    ),
}


def exception_for(promise, scene):
    """Return the name of the exception that covers this cell, or None."""
    for name, exception in EXCEPTIONS.items():
        if promise in exception.promises and exception.covers(scene):
            return name
    return None
