"""The columns of the table.

Each promise names the scenes that it covers, and judges the record of one. It returns `HOLDS`, a
text that says what went wrong, or None if the record has nothing to judge.
"""

import math
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from tests.ways.bodies import AROUND_A_SAVE, ERROR_TEXT, ERRORS
from tests.ways.programs.base import IDLE_S
from tests.ways.programs.lifecycle import KeyList
from tests.ways.record import KEY, OTHER

HOLDS = ""
_AFTER_A_RUN = ("CallFailed", "OutcomeUnknown")


@dataclass(frozen=True)
class Promise:
    covers: Callable
    judge: Callable


PROMISES = {}


def promise(covers):
    def add(judge):
        PROMISES[judge.__name__] = Promise(covers, judge)
        return judge

    return add


def verdicts_of(scene, record):
    """Return the verdict of each promise that has one."""
    if record.has_loop_ended and scene.body not in ERRORS:
        raise RuntimeError(f"the event loop has ended: {record}")
    covering = {name: one for name, one in PROMISES.items() if one.covers(scene)}
    verdicts = {name: one.judge(scene, record) for name, one in covering.items()}
    return {name: verdict for name, verdict in verdicts.items() if verdict is not None}


def _stops_with_lease(scene):
    return scene.has_stop and scene.stop.keeps_lease


def _stops_a_shards_code(scene):
    return scene.has_stop and scene.role != "helper"


# During a stop


@promise(lambda scene: _stops_with_lease(scene) and scene.is_in_time)
def waits(_scene, record):
    """Code that ends within its time limit is neither cancelled nor refused halfway."""
    if not record.pieces:
        return None
    return f"it ends in {record.cut[0].outcome}" if record.cut else HOLDS


@promise(lambda scene: _stops_with_lease(scene) and scene.changes_state)
def saved(scene, record):
    """The state is saved after the work, so the next owner has all of each finished piece."""
    was_in_time = scene.is_in_time or record.pieces[0].was_told
    if record.next_start is None or record.cut or not was_in_time:
        return None
    count, value = len(record.pieces), record.next_start.value
    return HOLDS if value == {"debits": count, "credits": count} else f"the next run has {value}"


@promise(lambda scene: scene.has_stop and scene.program.is_transaction)
def whole(_scene, record):
    """A transaction is saved whole or not at all, however it ends."""
    if record.next_start is None:
        return None
    return f"the next run has {record.next_start.value}" if record.next_start.is_torn else HOLDS


@promise(lambda scene: _stops_a_shards_code(scene) and scene.stop.name != "kill")
def alone(_scene, record):
    """The shard's next run does not begin beside this code."""
    if record.next_start is None:
        return None
    is_beside = any(piece.began < record.next_start.at < piece.ended for piece in record.pieces)
    return "the next run begins beside it" if is_beside else HOLDS


@promise(_stops_a_shards_code)
def unclean(scene, record):
    """After a cut, a crash or a half-saved change, `last_stop_was_clean` is false."""
    if record.next_start is None or (scene.stop.keeps_lease and not record.is_damaged):
        return None
    return f"it is true, with {record.next_start.value}" if record.next_start.was_clean else HOLDS


@promise(lambda scene: scene.stop.may_be_clean and scene.is_in_time)
def clean(_scene, record):
    """After a move that has cut nothing, `last_stop_was_clean` is true."""
    if record.next_start is None or record.is_damaged:
        return None
    return HOLDS if record.next_start.was_clean else "it is false"


@promise(lambda scene: _stops_with_lease(scene) and scene.is_work)
def reported(_scene, record):
    """A cut, or half of a change, is logged, and is counted or shown as a failed stop."""
    if not record.cut and not (record.next_start and record.next_start.is_torn):
        return None
    if not any(at >= record.stop_at for at, _ in record.logs):
        return "nothing is logged"
    return HOLDS if record.interrupted or "stop_failed" in record.views else "it is not counted"


def _must_not_repeat(scene):
    is_single = scene.role in ("request", "job") and scene.body != "stream"
    return scene.stop.is_orderly and is_single and not scene.program.takes_effect_once


@promise(_must_not_repeat)
def once(scene, record):
    """A request that has begun is not repeated or called repeatable. Only a cut job is repeated."""
    return _request_runs_once(record) if scene.role == "request" else _job_runs_once(scene, record)


def _request_runs_once(record):
    outcome, results = record.pieces[0].outcome, record.results
    if record.repeats:
        return f"it ends in {outcome}, and runs again; the caller gets {results}"
    if results and results[0] in ("timed_out", "TimedOut", "Misdirected"):
        return f"the caller gets {results[0]}, which invites a repetition"
    if results == ["delivered"] and outcome != "done":
        return f"it ends in {outcome}, but is delivered"
    return HOLDS


def _job_runs_once(scene, record):
    keeps_schedule = scene.stop.may_be_clean or scene.stop.name == "version"
    if not (keeps_schedule and scene.changes_state and record.next_start):
        return None
    if record.pieces[0].outcome == "done" and scene.is_in_time:
        return "a finished run is repeated" if record.repeats else HOLDS
    if record.next_start.value["credits"]:
        return None
    return HOLDS if record.repeats else "its change is lost, and the run is not repeated"


@promise(lambda scene: scene.body == "watching")
def told(_scene, record):
    """Before a required stop cuts it, it sees `is_wanted_elsewhere`."""
    piece = record.pieces[0]
    return HOLDS if piece.was_told else f"it ends in {piece.outcome} untold"


def _must_move(scene):
    may_stay = scene.stop.name == "balance" and scene.body != "stream"
    return scene.has_stop and scene.stop.name != "sender moves" and not may_stay


@promise(_must_move)
def moves(scene, record):
    """The stop follows the work promptly, and ends in bounded time even if the work does not."""
    is_exit = scene.stop.name == "exit"
    if is_exit and record.left_at > record.stop_at + 150:
        return "the exit takes over 150 s"
    if scene.role == "helper":
        return HOLDS if record.left_at < record.stop_at + 5 else "it delays the exit"
    # An exit that gives up on stop code leaves its shard to the lease.
    waits_for_lease = not scene.stop.keeps_lease or scene.body == "hung"
    ended_at = max(record.stop_at, record.pieces[0].ended) if record.pieces else record.stop_at
    due_at = min(
        ended_at + (12 if waits_for_lease else 7),
        record.stop_at + scene.limit_s + (150 if is_exit else 55),
    )
    at = record.next_start.at if record.next_start else math.inf
    return HOLDS if at <= due_at else f"the next run begins {at - record.stop_at:.0f} s later"


@promise(lambda scene: scene.stop.name == "drain" and scene.body == "over" and scene.is_work)
def shown(_scene, record):
    """An operator sees what a drain waits for."""
    return HOLDS if record.waits_for else "`waiting` is empty"


# Answers


@promise(lambda scene: scene.program.waits_for_save and scene.setup.has_store)
def kept(scene, record):
    """A kill after an answer loses nothing: the database has the change when its caller is told."""
    successes = [answer for answer in record.answers if answer.result == "delivered"]
    for answer in successes:
        finished = [one for one in _pieces_of_key(record) if one.outcome == "done"]
        if answer.saved["credits"] < sum(one.ended <= answer.at for one in finished):
            return f"at the answer, the database has {answer.saved}"
    if scene.body == "crash" and record.next_start and not record.next_start.value["credits"]:
        return f"after the kill, the next run has {record.next_start.value}"
    if scene.body == "crash" and not successes:
        return f"the caller gets {record.results}"
    return HOLDS if successes or scene.body in AROUND_A_SAVE else None


@promise(lambda scene: scene.program.is_typed_call)
def true(scene, record):
    """The caller's outcome is true. It is unknown only after a cut, a lost lease or an outage."""
    if not record.answers:
        return None
    told = Counter(answer.result for answer in record.answers)
    runs = _pieces_of_key(record) + record.repeats
    # Each other error says that the handler has not begun.
    if len(runs) > sum(told[one] for one in ("delivered", "waiting", *_AFTER_A_RUN)):
        return f"it runs {len(runs)} times, but the caller gets {record.results}"
    if told["delivered"] > len(runs) - len(record.cut):
        return "it is delivered, but has not run to its end"
    has_own_error = scene.body in ERRORS
    if (
        told["CallFailed"]
        and not has_own_error
        and record.saved_at_end["debits"] > told["delivered"]
    ):
        return f"the caller gets CallFailed, but the database then has {record.saved_at_end}"
    has_trouble = record.cut or not scene.stop.keeps_lease or scene.body.startswith("outage")
    if told["OutcomeUnknown"] and scene.is_in_time and not has_trouble:
        return "the caller gets OutcomeUnknown, although nothing has gone wrong"
    return HOLDS


@promise(lambda scene: scene.program.takes_effect_once and scene.body != "wrapped")
def exact(scene, record):
    """Each request has one effect through any stop, and runs again only if its run was lost."""
    count = 0 if scene.body in ERRORS else len(record.answers)
    if record.saved_at_end != {"debits": count, "credits": count}:
        return f"after {len(record.answers)} requests, the database has {record.saved_at_end}"
    if sum(answer.result == "delivered" for answer in record.answers) != count:
        return f"the caller gets {record.results}"
    is_undisturbed = scene.stop.is_orderly and scene.is_in_time and not record.cut
    if is_undisturbed and len(_pieces_of_key(record) + record.repeats) > count:
        return "a finished run is repeated"
    return HOLDS


def _pieces_of_key(record):
    return [piece for piece in record.pieces if piece.key == KEY]


# Without a stop


@promise(lambda scene: scene.body == "cpu")
def cpu(_scene, record):
    """With a recorder, its CPU is charged to its shard."""
    runs = sum(piece.key == KEY for piece in record.pieces)
    share = (record.cpu_s[KEY] / runs) / (record.cpu_s[OTHER] / 2)
    return HOLDS if share > 0.5 else f"{share:.0%} of it is charged"


@promise(lambda scene: scene.body == "use")
def use(_scene, record):
    """It restarts the shard's idle time, and the shard then ends."""
    idle_s = record.gone_at - max(piece.ended for piece in record.pieces)
    return HOLDS if IDLE_S <= idle_s <= IDLE_S + 4 else f"the shard ends {idle_s:.0f} s after it"


@promise(lambda scene: scene.body in ERRORS)
def error(scene, record):
    """Its error is raised to the caller. If the kit catches it, it is logged and shown."""
    if record.has_loop_ended:
        return None
    if record.results and record.results[0] not in ("delivered", "unknown"):
        return HOLDS
    if scene.role == "sender":
        return HOLDS if record.results[0] == "unknown" else "it is delivered"
    may_lose_text = scene.body == "CancelledError"
    pattern = f"{ERROR_TEXT}|[Cc]ancel" if may_lose_text else ERROR_TEXT
    if not any(re.search(pattern, line) for _, line in record.logs):
        return "it is not logged"
    return HOLDS if re.search(pattern, record.views) else "no operator's view shows it"


@promise(lambda scene: scene.body in ERRORS)
def contained(scene, record):
    """Its error ends neither the executor nor another shard, and what the kit drives goes on."""
    if record.has_loop_ended:
        return "it ends the event loop"
    if not record.does_other_run and scene.program is not KeyList:  # no key is listed then
        return "the other shard has stopped"
    is_retried = scene.role not in ("stop", "request", "sender") or scene.setup.has_store
    return "it never runs again" if is_retried and len(record.pieces) < 2 else HOLDS


@promise(lambda scene: scene.body == "context")
def context(_scene, record):
    """A context variable that it sets for one shard is not seen by another."""
    has_leak = any(piece.inherited not in (None, piece.key) for piece in record.pieces)
    return "a shard sees that of another" if has_leak else HOLDS


@promise(lambda scene: scene.body == "wrapped")
def wrapped(_scene, record):
    """A coroutine from a plain wrapper is run or refused, and never dropped."""
    is_refused = record.results and "delivered" not in record.results
    return HOLDS if record.pieces or is_refused else "it never runs"


@promise(lambda scene: scene.body == "django")
def django(scene, record):
    """Its thread's Django connection is replaced if it is broken, and closed with the thread."""
    if record.leaked_connections:
        return f"{record.leaked_connections} connections outlive their threads"
    is_one_call = scene.role == "task"  # the kit does not see the steps of its loop
    is_reused = any(piece.has_broken_connection for piece in record.pieces)
    return "it gets a broken connection" if is_reused and not is_one_call else HOLDS


@promise(lambda scene: scene.body == "flask")
def flask(_scene, record):
    """It has a Flask context, which no other thread uses."""
    if not all(piece.has_app_context for piece in record.pieces):
        return "it has no context"
    return "threads share a context" if record.threads_per_app_context > 1 else HOLDS
