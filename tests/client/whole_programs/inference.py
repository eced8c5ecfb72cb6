"""Switches off the rules that infer what a task means."""

from shard_coordinator.executor.runs.inference import members, scope
from shard_coordinator.executor.runs.inference.blocks import Blocks
from shard_coordinator.executor.runs.inference.loops import Loops

NEUTRAL_RESULTS = [
    (scope, "read_task_creation", (False, None)),
    (scope, "block_callers", None),
    (scope, "semaphore_caller", None),
    (scope, "is_deadlocked", False),
    (members, "semaphore_caller", None),
    (Blocks, "_is_from_helper", False),
    (Loops, "withdraw_slot_waits", False),
    (Loops, "note_refused_task", None),
    (Loops, "note_refused_call", None),
]


def switch_off_inference(replace=setattr):
    for owner, name, result in NEUTRAL_RESULTS:
        replace(owner, name, lambda *_, result=result: result)
