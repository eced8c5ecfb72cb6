"""An owner drops a field that its type lacks and logs it once, unless the type forbids that."""

from dataclasses import dataclass, make_dataclass
from datetime import datetime
from typing import TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from shard_coordinator import CallRefused, Method
from shard_coordinator.testing import LocalCluster
from tests.client.values.rig import carry

FIELDS = [("cents", int)]
FORBID = {"extra": "forbid"}


@dataclass(frozen=True)
class Withdrawal:
    cents: int
    dry_run: bool = False


class Sparse(msgspec.Struct, omit_defaults=True):
    at: datetime
    cents: int
    dry_run: bool = False


Old = make_dataclass("Withdrawal", FIELDS, frozen=True)
LENIENT = {
    "dataclass": Old,
    "struct": msgspec.defstruct("Withdrawal", FIELDS),
    "typed dict": TypedDict("Withdrawal", dict(FIELDS)),
    "model": pydantic.create_model("Withdrawal", cents=int),
    "Pydantic dataclass": pydantic.dataclasses.dataclass(make_dataclass("Withdrawal", FIELDS)),
}
STRICT = {
    "struct": msgspec.defstruct("Withdrawal", FIELDS, forbid_unknown_fields=True),
    "model": pydantic.create_model("Withdrawal", __config__=FORBID, cents=int),
    "Pydantic dataclass": pydantic.dataclasses.dataclass(
        make_dataclass("Withdrawal", FIELDS), config=FORBID
    ),
}
NEWER = {
    "dataclass": Withdrawal,
    "model": pydantic.create_model("Withdrawal", cents=int, dry_run=(bool, False)),
}


async def outcomes(newer, older):
    """Make three calls, each with several records. Return the errors and the handler's runs."""
    seen, method = [], Method[dict[str, list[newer]], None]("withdraw")
    async with LocalCluster() as cluster, cluster.router() as router:
        executor = cluster.executor("a")

        @executor.serve(Method[dict[str, list[older]], None]("withdraw"))
        async def handle(_shard, request):
            seen.append(request)

        async with executor:
            requests = {key: {key: [newer(cents=1, dry_run=True)] * 2} for key in "abc"}
            return (await router.ask_many(requests, method)).errors, len(seen)


@pytest.mark.parametrize("newer", NEWER.values(), ids=NEWER)
@pytest.mark.parametrize("older", LENIENT.values(), ids=LENIENT)
async def test_a_dropped_field_is_logged_once(newer, older, caplog):
    assert await outcomes(newer, older) == ({}, 3)
    [line] = [line for line in caplog.messages if line.startswith("call_field_dropped")]
    assert "method=withdraw field='request.dry_run'" in line


@pytest.mark.parametrize("newer", NEWER.values(), ids=NEWER)
@pytest.mark.parametrize("older", STRICT.values(), ids=STRICT)
async def test_a_type_that_forbids_unknown_fields_refuses_the_call(newer, older):
    errors, runs = await outcomes(newer, older)
    assert runs == 0
    assert type(errors["a"]) is CallRefused
    assert "dry_run" in str(errors["a"])


@pytest.mark.parametrize(
    ("newer", "value", "older"),
    [
        (set[Withdrawal], {Withdrawal(1), Withdrawal(2)}, set[Old]),
        (dict[Withdrawal, int], {Withdrawal(1): 1}, dict[Old, int]),
        (dict[str, int], {"cents": 1, "dry_run": 1}, Old),
    ],
)
def test_a_field_is_found_in_any_place(newer, value, older, caplog):
    carry(newer, value, reader=older)
    assert caplog.text.count("field='request.dry_run'") == 1


def test_a_field_that_only_the_owner_has_is_not_logged(caplog):
    assert carry(Old, Old(1), reader=Withdrawal) == Withdrawal(1)
    assert not caplog.messages


def test_an_omitted_default_passes_an_owner_that_forbids_the_field():
    older = msgspec.defstruct("Sparse", [("at", datetime), *FIELDS], forbid_unknown_fields=True)
    at = datetime(2027, 1, 9, tzinfo=ZoneInfo("Asia/Tokyo"))
    assert carry(Sparse, Sparse(at, 1), reader=older) == older(at, 1)
    with pytest.raises(ValueError, match="dry_run"):
        carry(Sparse, Sparse(at, 1, dry_run=True), reader=older)
