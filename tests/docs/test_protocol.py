"""The tables, JSON examples and test vectors of the two protocol pages match the code.

The test vectors are examples of `shard_for`, which hashes a key to one of `count` fixed shards.
"""

import json
import re
import shutil
import subprocess

import msgspec
import pytest

from coordinator.api.http.problems import PROBLEMS
from coordinator.api.schemas.data_plane import (
    AcksRequest,
    AssignmentsResponse,
    CursorResponse,
    HeartbeatResponse,
    OwnersRequest,
    OwnersResponse,
)
from coordinator.core.model.reports import (
    HealthReport,
    HeartbeatRequest,
    RunningWork,
    TaskFailures,
    TrafficReport,
)
from shard_coordinator import shard_for
from shard_coordinator.wire.protocol import RoutingAnswer
from shard_coordinator.wire.requests import RequestsReport
from tests.api.responses import OPENAPI_DOCUMENT
from tests.docs.pages import ROOT

TEXT = "".join(
    (ROOT / "docs" / page).read_text() for page in ("protocol.md", "reference/protocol.md")
)
NODE_JS = shutil.which("node")


def table_rows(first_heading):
    """The cells of every body row in the tables whose first column has this heading."""
    tables = re.findall(
        rf"^\| {re.escape(first_heading)} .*\n.*\n((?:\|.*\n)+)", TEXT, re.MULTILINE
    )
    assert tables
    rows = "".join(tables).splitlines()
    return [list(map(str.strip, row.strip("|").split("|"))) for row in rows]


VECTORS = [
    (json.loads(key.strip("`")), int(count), shard)
    for key, count, shard in table_rows("Key (JSON)")
]


@pytest.mark.parametrize(("key", "count", "shard"), VECTORS)
def test_vectors_match_the_kit(key, count, shard):
    assert shard_for(key, count) == shard


@pytest.mark.skipif(NODE_JS is None, reason="needs Node.js (the node command)")
def test_vectors_match_the_javascript_example():
    (code,) = re.findall(r"```js\n(.*?)```", TEXT, re.DOTALL)
    code += f"for (const [key, n] of {json.dumps(VECTORS)}) console.log(shardFor(key, n));"
    output = subprocess.check_output(
        [NODE_JS, "--input-type=module"], input=code, text=True, timeout=50
    )
    assert output.split() == [shard for _, _, shard in VECTORS]


@pytest.mark.parametrize(
    ("heading", "schema"),
    [("Request field", HeartbeatRequest), ("Response field", HeartbeatResponse)],
)
def test_every_heartbeat_field_is_described(heading, schema):
    described = {name for names, _ in table_rows(heading) for name in re.findall(r"\w+", names)}
    assert described == set(schema.__struct_fields__)


def test_absent_response_fields_mean_what_openapi_says():
    assert "A flag that a response omits is false" in TEXT
    properties = OPENAPI_DOCUMENT["components"]["schemas"]["HeartbeatResponse"]["properties"]
    defaults = {name: schema.get("default") for name, schema in properties.items()}
    rows = {name.strip("`"): text for name, text in table_rows("Response field")}
    for name, default in defaults.items():
        if isinstance(default, bool | float | str):
            (stated,) = re.findall(r"Absent means `?(\w+)", rows[name]) or ["false"]
            assert default == (stated if isinstance(default, str) else json.loads(stated)), name


@pytest.mark.parametrize(
    "text", [TEXT, (ROOT / "docs/reference/api.md").read_text()], ids=["protocol", "api"]
)
def test_openapi_has_every_header_on_the_page(text):
    named = set(re.findall(r"`(X-[\w-]+)`", text))
    assert "X-Members" in named
    assert named <= OPENAPI_DOCUMENT["components"]["headers"].keys()


@pytest.mark.parametrize(
    "schema", [AcksRequest, CursorResponse, TaskFailures, RunningWork, TrafficReport, HealthReport]
)
def test_every_field_of_the_other_reports_is_named(schema):
    assert [
        name for name in schema.__struct_fields__ if not re.search(f'[`"]{name}[`"]', TEXT)
    ] == []


def test_json_examples_match_their_schemas():
    examples = re.findall(r"```json\n(.*?)```", TEXT, re.DOTALL)
    # In the order of the examples on the pages.
    schemas = (
        HeartbeatRequest,
        HeartbeatRequest,
        AssignmentsResponse,
        AcksRequest,
        OwnersRequest,
        OwnersResponse,
        RoutingAnswer,
        AssignmentsResponse,
        HeartbeatRequest,
        AcksRequest,
        AcksRequest,
        HeartbeatRequest,
        AcksRequest,
        TrafficReport,
        dict[str, RequestsReport],
        HealthReport,
    )
    for example, schema in zip(examples, schemas, strict=True):
        decoded = json.loads(msgspec.json.encode(msgspec.json.decode(example, type=schema)))
        # Decoding drops unknown fields, so each field of the example must survive the round trip.
        assert json.loads(example).items() <= decoded.items()
        if schema is HeartbeatRequest:
            assert json.loads(example).keys() >= {"host", "address"}


def test_error_reasons_have_the_documented_status():
    for status, reasons, _ in table_rows("Status"):
        for reason in re.findall(r"\w+", reasons):
            assert PROBLEMS[reason].status == int(status), reason
