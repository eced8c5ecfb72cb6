"""A short run of the OpenAPI fuzzer in tests/fuzz_api, against three real nodes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.timeout(3_600)
def test_requests_generated_from_openapi_get_only_documented_responses():
    pytest.importorskip("schemathesis", reason="needs the extra `fuzz`")
    result = subprocess.run(
        [sys.executable, "-m", "tests.fuzz_api", "--cases", "1", "--examples", "1", "--json"],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )
    summary = json.loads(result.stdout)
    assert result.returncode == 0, summary["findings"] or summary["log_errors"]
    # `--cases 1` is a minimum. It runs one whole round, which covers every operation on each node.
    assert summary["cases"] > 1_000
    assert summary["replicas_agree"]
