"""The API's error responses, which are JSON problem documents.

Each has a `reason` from the table `PROBLEMS`, which gives its status and title. Clients depend on
the reasons and statuses, so `CONTRACT` repeats them here.
"""

import msgspec
import pytest

from coordinator.api.http.problems import PROBLEMS, ApiError, describe_reason, refused
from coordinator.core.commands import Reason, Refused
from shard_coordinator.wire.protocol import FieldProblem

# The published reasons and their statuses.
CONTRACT = {
    "unauthenticated": 401,
    "forbidden": 403,
    "invalid": 422,
    "namespace_not_found": 404,
    "executor_not_found": 404,
    "shard_not_found": 404,
    "drain_not_found": 404,
    "decision_not_found": 404,
    "event_not_found": 404,
    "job_not_found": 404,
    "job_run_not_found": 404,
    "host_not_found": 404,
    "drain_failed": 409,
    "would_overload": 409,
    "namespace_exists": 409,
    "namespace_not_empty": 409,
    "conflict": 409,
    "incarnation_closed": 409,
    "stale_sequence": 409,
    "shard_parked": 409,
    "precondition_failed": 412,
    "too_large": 413,
    "idempotency_key_reused": 422,
    "quota_exceeded": 429,
    "too_many_waiters": 429,
    "rate_limited": 429,
    "no_leader": 503,
    "recovering": 503,
    "route_not_found": 404,
    "method_not_allowed": 405,
    "unsupported_media": 415,
    "internal": 500,
    "shard_unassigned": 503,
    "shutting_down": 503,
    "cluster_full": 503,
    "outcome_unknown": 504,
}


def test_table_matches_the_published_reasons():
    assert {reason: kind.status for reason, kind in PROBLEMS.items()} == CONTRACT


def test_every_state_machine_reason_has_a_problem():
    assert {reason.value for reason in Reason} <= set(PROBLEMS)


@pytest.mark.parametrize("reason", CONTRACT)
def test_every_problem_has_a_page_that_explains_it(reason: str):
    text = describe_reason(reason)
    assert text is not None
    assert text.startswith(f"{reason} ({PROBLEMS[reason].status})")
    assert PROBLEMS[reason].title in text


def test_there_is_no_page_for_an_unknown_reason():
    assert describe_reason("nonsense") is None


@pytest.mark.parametrize("reason", CONTRACT)
def test_only_retryable_errors_have_a_delay(reason: str):
    error = ApiError(reason)
    is_retryable = PROBLEMS[reason].status in {429, 503, 504}
    assert ("Retry-After" in error.headers) == is_retryable
    body = msgspec.json.decode(error.encode(request_id="r", leader=None))
    assert ("retry_after_s" in body) == is_retryable


def test_retry_after_is_whole_seconds_rounded_up():
    assert ApiError("no_leader", retry_after_s=0.2).headers["Retry-After"] == "1"
    assert ApiError("no_leader", retry_after_s=1.2).headers["Retry-After"] == "2"


def test_a_problem_has_the_fields_of_the_contract():
    error = ApiError("invalid", "bad", errors=(FieldProblem("a.b", "wrong"),))
    assert msgspec.json.decode(error.encode(request_id="r1", leader="http://l")) == {
        "type": "/problems/invalid",
        "title": PROBLEMS["invalid"].title,
        "status": 422,
        "detail": "bad",
        "instance": "r1",
        "reason": "invalid",
        "leader": "http://l",
        "errors": [{"path": "a.b", "message": "wrong"}],
    }


def test_closed_incarnation_includes_the_cause():
    # `refused` converts a refusal of the state machine to an API error.
    error = refused(Refused(Reason.INCARNATION_CLOSED, "over", cause="expired"))
    assert msgspec.json.decode(error.encode(request_id="r", leader=None))["cause"] == "expired"


def test_detail_defaults_to_the_title():
    assert ApiError("internal").detail == PROBLEMS["internal"].title
