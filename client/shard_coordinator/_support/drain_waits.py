"""The rule for the end of a wait for a drain, which `shardctl` and the nodes share.

The two differ in when a drain has settled. A command waits only once, so it counts `SETTLE_S` from
when it sees the target empty, and at most until its timeout. A request is repeated until it has a
result, so a node counts from the drain's `finished_at`, and only at the end of the request's wait.
"""

from typing import Final

SETTLE_S: Final = 60.0
"""How long after the target is empty its shards may take to work."""


def wait_result(result: str, *, is_strict: bool, has_backoffs: bool, has_settled: bool) -> str:
    """Turn a drain's result into `ok`, `lost`, `failing`, `unknown`, or `pending` to wait on.

    Slow starts and short failures may end until the drain has settled. After that, slow starts
    count as a success, unless the wait is strict. A restored drain is judged by what it has done
    since, or it would stop every maintenance.
    """
    if is_strict and has_backoffs and result in ("starting", "restored", "ok"):
        result = "failing"
    if result == "failing":
        return "failing" if has_settled else "pending"
    if result == "starting":
        return "ok" if has_settled and not is_strict else "pending"
    return "ok" if result == "restored" else result
