"""Schemathesis hooks for this API, loaded through SCHEMATHESIS_HOOKS.

They count cases and ignore rejections by rules that a schema cannot express. Every other mismatch
with the OpenAPI document is a finding.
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

# Failure codes of schemathesis.
REFUSED_THOUGH_VALID: Final = "ST202"
LET_IN_WITHOUT_AUTH: Final = "ST401"
WAIT: Final = "0.05"
"""Keeps long polls from using up the run."""
UNEXPRESSIBLE_REJECTIONS: Final = (
    r"^key: must be 1 to 256 bytes",  # a schema counts characters
    r"^keys(\[\d+\])?: ",
    r"^(shards|last_held|released|prepared|failed)(\.|\[|: )",  # shard keys again
    r"^labels(\.|: )",
    r"^confirm: must repeat",  # must match the path
    r"^idempotency key .* was already used",  # depends on earlier requests
    r"^wait: (must be at most 300 s|requires the `after`)",
    r"^after: is not a valid cursor",  # numbers above 2^53
    r"^page: (is|belongs) ",
    r"^executors(: |\[\d+\]: )",  # sums and ranges
    r"^without_(hosts|executors)\b",  # unknown names
    r"^(policy|balancer|handoff)\b",  # cross-field constraints
    r"^shard_count( must be|: )",  # depends on the namespace kind and max_shards
    r"^at: must not be in the future",  # depends on the clock
    r"^(node|api|raft|to): ",  # depends on the membership
    r"is not a policy version",
    r"Expected 'int', got 'float'",  # JSON Schema treats 1.0 as an integer
)
"""Error details of correct rejections that a schema cannot express."""

counts: Counter[str] = Counter()
unexpected: list[dict[str, Any]] = []


@schemathesis.deserializer("application/msgpack")
def from_msgpack(_context: Any, response: Any) -> Any:
    return msgspec.msgpack.decode(response.content)


@schemathesis.serializer("application/msgpack")
def to_msgpack(_context: Any, value: Any) -> bytes:
    return value if isinstance(value, bytes) else msgspec.msgpack.encode(value, enc_hook=str)


@schemathesis.hook
def map_query(_context: Any, query: dict[str, Any] | None) -> dict[str, Any] | None:
    if query and re.fullmatch(r"[0-9.]+(ms|s|m)?", str(query.get("wait", ""))):
        query["wait"] = WAIT
    return query


@schemathesis.hook
def after_call(_context: Any, _case: Any, response: Any) -> None:
    counts["cases"] += 1
    counts[f"status_{response.status_code}"] += 1


@schemathesis.hook
def after_network_error(_context: Any, case: Any, _request: Any) -> None:
    counts["cases"] += 1
    counts["network_errors"] += 1
    unexpected.append({"code": "network", "at": f"{case.method} {case.formatted_path}"})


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
    if failure.code == LET_IN_WITHOUT_AUTH and "got `429" in failure.message:
        counts["too_many_failures"] += 1  # repeated bad tokens are throttled before authentication
        return False
    is_refused = failure.code == REFUSED_THOUGH_VALID and response.status_code in {412, 422}
    if is_refused and any(re.search(pattern, detail) for pattern in UNEXPRESSIBLE_REJECTIONS):
        counts["beyond_any_schema"] += 1
        return False
    unexpected.append(
        {
            "code": failure.code,
            "at": f"{case.method} {case.operation.path}",
            "what": failure.message[:500],
            "status": getattr(response, "status_code", None),
            "detail": detail[:300],
            "repeat": case.as_curl_command()[:1000],
        }
    )
    return True


@atexit.register
def report() -> None:
    path = os.environ.get("FUZZ_API_REPORT")
    if path:
        Path(path).write_text(json.dumps({"counts": counts, "unexpected": unexpected}))
