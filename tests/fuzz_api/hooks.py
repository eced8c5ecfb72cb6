"""Schemathesis hooks for this API, loaded through SCHEMATHESIS_HOOKS.

Schemathesis is a fuzzer that generates requests (*cases*) from the OpenAPI document.
`python -m tests.fuzz_api` runs it, and reads the report that these hooks write.

The hooks count cases and ignore rejections by rules that a schema cannot express. Every other
mismatch with the OpenAPI document is a finding.
"""

import atexit
import json
import os
import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
import schemathesis

from coordinator.api.http.query import DURATION_LENGTH_MAX, parse_seconds

# Failure codes of schemathesis.
ACCEPTED_THOUGH_INVALID: Final = "ST201"
REFUSED_THOUGH_VALID: Final = "ST202"
AUTHENTICATION_IGNORED: Final = "ST401"
LONG_POLL_WAIT: Final = "0.05"
"""Keeps long polls from using up the run."""
UNEXPRESSIBLE_REJECTIONS: Final = (
    r"^key: must be 1 to 256 bytes",  # a schema counts characters
    r"^keys(\[\d+\])?: ",
    r"^(shards|last_held|released|prepared|failed)(\.|\[|: )",  # shard keys again
    r"^shard: requires `-` as the key",  # depends on the path
    r"^labels(\.|: )",
    r"^confirm: must repeat",  # must match the path
    r"^idempotency key .* was already used",  # depends on earlier requests
    r"^wait: (must be at most 300 s|requires the `after`|.* is not a duration)",
    r"^strict: needs `wait`",
    r"^after: is not a valid cursor",  # numbers above 2^53
    r"^page: (is|belongs) ",
    r"^executors(: |\[\d+\]: )",  # sums and ranges
    r"^without_(hosts|executors)\b",  # unknown names
    r"^(policy|balancer|handoff)\b",  # cross-field constraints
    r"^shard_count( must be|: )",  # depends on the namespace kind and max_shards
    r"^at: must not be in the future",  # depends on the clock
    r"^(node|api|raft|to): ",  # depends on the membership
    r"is not a policy version",
    r"Expected 'int( \| null)?', got 'float'",  # JSON Schema treats 1.0 as an integer
)
"""Error details of correct rejections that a schema cannot express."""

counts: Counter[str] = Counter()
"""The numbers of cases, of responses by status, and of failures that were not findings."""
findings: list[dict[str, Any]] = []


@schemathesis.deserializer("application/msgpack")
def from_msgpack(_context: Any, response: Any) -> Any:
    return msgspec.msgpack.decode(response.content)


@schemathesis.serializer("application/msgpack")
def to_msgpack(_context: Any, value: Any) -> bytes:
    return value if isinstance(value, bytes) else msgspec.msgpack.encode(value, enc_hook=str)


@schemathesis.hook
def map_query(_context: Any, query: dict[str, Any] | None) -> dict[str, Any] | None:
    """Shorten each `wait`. A malformed one is kept if it is too long or has a digit."""
    if query and "wait" in query:
        text = str(query["wait"])
        is_kept = len(text) > DURATION_LENGTH_MAX or re.search(r"[0-9]", text)
        if parse_seconds(text) is not None or not is_kept:
            query["wait"] = LONG_POLL_WAIT
    return query


@schemathesis.hook
def after_call(_context: Any, _case: Any, response: Any) -> None:
    counts["cases"] += 1
    counts[f"status_{response.status_code}"] += 1


@schemathesis.hook
def after_network_error(_context: Any, case: Any, _request: Any) -> None:
    counts["cases"] += 1
    counts["network_errors"] += 1
    findings.append({"code": "network", "request": f"{case.method} {case.formatted_path}"})


@schemathesis.hook
def filter_failure(_context: Any, failure: Any, case: Any, response: Any) -> bool:
    """Return whether a failure is a finding, and record it if so."""
    detail = ""
    if response is not None:
        try:
            problem = json.loads(response.content)
        except ValueError:
            problem = None
        if isinstance(problem, Mapping):
            detail = str(problem.get("detail", ""))
    if failure.code == AUTHENTICATION_IGNORED and "got `429" in failure.message:
        counts["too_many_failures"] += 1  # repeated bad tokens are throttled before authentication
        return False
    if failure.code == ACCEPTED_THOUGH_INVALID and response.status_code == 412:
        return False  # it was rejected, for its `If-Match`
    is_refused = failure.code == REFUSED_THOUGH_VALID and response.status_code in {412, 422}
    if is_refused and any(re.search(pattern, detail) for pattern in UNEXPRESSIBLE_REJECTIONS):
        counts["rejected_by_rules_outside_the_schema"] += 1
        return False
    findings.append(
        {
            "code": failure.code,
            "request": f"{case.method} {case.operation.path}",
            "message": failure.message[:500],
            "status": getattr(response, "status_code", None),
            "detail": detail[:300],
            "curl": case.as_curl_command()[:1000],
        }
    )
    return True


@atexit.register
def write_report() -> None:
    """Write the counts and findings to the file that `__main__.py` reads."""
    path = os.environ.get("FUZZ_API_REPORT")
    if path:
        Path(path).write_text(json.dumps({"counts": counts, "findings": findings}))
