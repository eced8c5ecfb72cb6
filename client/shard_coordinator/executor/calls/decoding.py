"""The stage that turns a call's bytes into its request."""

from shard_coordinator.executor.calls.counts import CallCounts
from shard_coordinator.executor.calls.failures import text_of
from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.link.call_frames import Outcome


def decode(call: Incoming, served: Served, counts: CallCounts) -> bool:
    """Set the call's request, or refuse the call and return False."""
    frame, requests = call.frame, served.requests
    try:
        call.request = requests.decode(frame.value)
        if frame.outline != requests.outline:
            requests.check_fields(frame.value, call.request)
    except Exception as error:  # noqa: BLE001 - a `__post_init__` can raise anything
        text = f"its owner cannot read it: {text_of(error)}"
        counts.count_failure(call, text)
        call.fail(Outcome.BAD_REQUEST, text)
        return False
    return True
