"""What a call's receipt holds: its answer, and a salted hash of its request."""

import hashlib
import os
from typing import Any, Final

import msgspec

from shard_coordinator.executor.calls.incoming import Incoming, Result
from shard_coordinator.executor.calls.request_hashes import Fields, hash_request, is_same_request
from shard_coordinator.link.call_frames import OWN_ID, Outcome
from shard_coordinator.ownership.messages import CallReceipt
from shard_coordinator.routing.methods import Method

_VERSION: Final = 1
_ANSWER_BYTES_MAX: Final = 1 << 20
_SALT_BYTES: Final = 9
_LATE_S: Final = 600.0  # an attempt can still be on its way after its router has given up
_OTHER_REQUEST: Final = Outcome.OTHER_REQUEST, b"its `id` has been used for another request"
_ERASED: Final = Outcome.ERASED, b"it has run before, but its answer was deleted with its key"


class _Body(msgspec.Struct, omit_defaults=True):
    v: int
    outcome: int = Outcome.RETURNED
    answer: bytes = b""  # as `values` has encoded it
    salt: bytes = b""  # this and the rest are empty for a router's own ID
    hash: bytes = b""
    fields: Fields = {}


_read: Final = msgspec.json.Decoder(_Body).decode


class Receipt:
    """The receipt that a call with an ID will get. Create it before the handler has the request."""

    __slots__ = ("_body", "_call", "_method", "id")

    def __init__(self, call: Incoming, method: Method[Any, Any], call_id: bytes) -> None:
        self._call: Final = call
        self._method: Final = method
        self._body: Final = _Body(_VERSION)
        self.id: Final = hashlib.sha256(call_id).hexdigest()[:32]
        if not call_id.startswith(OWN_ID):  # a router sends the same request each time
            self._body.salt = os.urandom(_SALT_BYTES)
            self._body.hash, self._body.fields = hash_request(call.request, self._body.salt)

    def result_from(self, saved: bytes) -> Result:
        """Return the answer to a repeat."""
        if not saved:
            return _ERASED
        first = _read(saved)
        if first.v != _VERSION:
            raise ValueError(f"its receipt has version {first.v}, which needs a later release")
        if first.hash and not is_same_request(
            self._call.request, first.salt, first.hash, first.fields
        ):
            return _OTHER_REQUEST
        return Outcome(first.outcome), first.answer

    def with_result(self, result: Result) -> CallReceipt:
        """Return what to save. Raises ValueError if the answer is too large."""
        body, method = self._body, self._method
        body.outcome, body.answer = result
        if len(body.answer) > _ANSWER_BYTES_MAX:
            raise ValueError(f"with `once`, an answer has at most {_ANSWER_BYTES_MAX} bytes")
        keep_s = method.remember_s
        if not body.salt:
            keep_s = min(keep_s, self._call.frame.left_s + _LATE_S)
        return CallReceipt(method.name, self.id, msgspec.json.encode(body), keep_s)
