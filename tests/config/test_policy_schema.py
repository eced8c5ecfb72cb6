"""The declarations of the policy's fields determine input validation and the OpenAPI descriptions.

`Policy` and its sections are the stored form. `PolicyFields` and its sections are the form of a
request, in which every field is optional. `merged(policy, changes)` applies a request to a policy,
and `contradictions` lists the fields that conflict with another. `start_gap` and `stop_gap` are the
imbalances at which balancing starts and ends. Other fields serve only as sample values.
"""

import math
from dataclasses import fields

import msgspec
import pytest

from coordinator.api.openapi import document
from coordinator.api.routes import ROUTES
from coordinator.config.policy import (
    BalancerFields,
    HandoffFields,
    PolicyFields,
    contradictions,
    merged,
)
from coordinator.core.model.policy import BalancerPolicy, HandoffPolicy, Policy

REQUEST_FORM_BY_SECTION = {
    Policy: PolicyFields,
    BalancerPolicy: BalancerFields,
    HandoffPolicy: HandoffFields,
}


def test_openapi_describes_every_field_in_requests_and_responses():
    schemas = msgspec.json.decode(document(ROUTES))["components"]["schemas"]
    for section, request in REQUEST_FORM_BY_SECTION.items():
        for kind in (section, request):
            properties = schemas[kind.__name__]["properties"]
            for field in fields(section):
                assert properties[field.name]["description"] == field.metadata["description"]


def test_defaults_are_valid_input():
    defaults = msgspec.convert(msgspec.to_builtins(Policy()), PolicyFields)
    changed = Policy(lease_ttl_s=99.0, balancer=BalancerPolicy(cooldown_s=1.0))
    # A request with every default resets a changed policy.
    assert merged(changed, defaults) == Policy()


@pytest.mark.parametrize("section", REQUEST_FORM_BY_SECTION)
def test_every_field_rejects_out_of_range_numbers(section):
    for field in fields(section):
        for value in (-1, 10**16):
            with pytest.raises(msgspec.ValidationError, match=field.name):
                msgspec.convert({field.name: value}, REQUEST_FORM_BY_SECTION[section])


@pytest.mark.parametrize(("given", "stored"), [("forever", None), (None, None), (0, 0.0)])
def test_forever_is_stored_as_none_and_zero_as_zero(given, stored):
    changes = msgspec.convert({"mass_failure_hold_s": given}, PolicyFields)
    assert merged(Policy(), changes).mass_failure_hold_s == stored


def test_a_policy_update_keeps_omitted_fields():
    base = Policy(lease_ttl_s=20.0)
    changed = merged(
        base,
        PolicyFields(
            balancer=BalancerFields(start_gap=0.5, cooldown_s=None),
            handoff=HandoffFields(warmup=True),
        ),
    )
    assert changed.lease_ttl_s == 20.0
    assert changed.balancer.start_gap == 0.5
    assert changed.balancer.stop_gap == base.balancer.stop_gap
    assert changed.handoff.warmup
    assert merged(base, PolicyFields()) == base


def test_a_policy_field_may_be_set_back_to_null():
    base = merged(Policy(), PolicyFields(balancer=BalancerFields(quiet_mark=0.5)))
    assert base.balancer.quiet_mark == 0.5
    reset = msgspec.json.decode(b'{"balancer": {"quiet_mark": null}}', type=PolicyFields)
    assert merged(base, reset).balancer.quiet_mark is None


@pytest.mark.parametrize(("section", "request_form"), REQUEST_FORM_BY_SECTION.items())
def test_every_policy_field_can_be_set(section, request_form):
    assert set(request_form.__struct_fields__) == {field.name for field in fields(section)}


@pytest.mark.parametrize(
    ("others", "errors"),
    [
        ({"high_mark": 0.75}, []),
        ({}, ["needs balancer.high_mark"]),
        ({"high_mark": 0.65}, ["must be below balancer.high_mark (0.65)"]),
        ({"high_mark": 0.75, "quiet_mark": 0.5}, ["replaces balancer.quiet_mark"]),
        ({"high_mark": 0.75, "by": "count"}, ["applies to load, but balancer.by is count"]),
    ],
)
def test_the_low_mark_must_fit_the_other_fields(others, errors):
    changes = msgspec.convert({"balancer": {"low_mark": 0.65, **others}}, PolicyFields)
    found = contradictions(merged(Policy(), changes))
    assert [(path, text.partition(";")[0]) for path, text in found] == [
        ("balancer.low_mark", error) for error in errors
    ]


def test_a_policy_must_not_contradict_itself():
    assert contradictions(Policy()) == ()
    # The heartbeat interval may be at most half of the default lease of 10 s.
    slow = merged(Policy(), PolicyFields(heartbeat_interval_s=5.01))
    assert [path for path, _ in contradictions(slow)] == ["heartbeat_interval_s"]
    edge = merged(Policy(), PolicyFields(heartbeat_interval_s=5.0))
    assert contradictions(edge) == ()
    # `stop_gap` may be at most `start_gap`, which is 0.2 by default.
    inverted = merged(Policy(), PolicyFields(balancer=BalancerFields(stop_gap=0.3)))
    assert [path for path, _ in contradictions(inverted)] == ["balancer.stop_gap"]


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, -1.0])
def test_policy_numbers_must_be_finite_and_not_negative(value: float):
    for form in REQUEST_FORM_BY_SECTION.values():
        names = [field.name for field in msgspec.structs.fields(form) if "float" in str(field.type)]
        assert names
        for name in names:
            with pytest.raises(msgspec.ValidationError):
                msgspec.convert({name: value}, form)
