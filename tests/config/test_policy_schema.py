"""The declarations of the policy's fields determine input validation and the OpenAPI descriptions.

`Policy` and its sections are the stored form. `PolicyFields` and its sections are the form of a
request, in which every field is optional. `merged(policy, changes)` applies a request to a policy.
"""

from dataclasses import fields

import msgspec
import pytest

from coordinator.api.openapi import document
from coordinator.api.routes import ROUTES
from coordinator.config.policy import BalancerFields, HandoffFields, PolicyFields, merged
from coordinator.core.model.policy import BalancerPolicy, HandoffPolicy, Policy

SECTIONS = {Policy: PolicyFields, BalancerPolicy: BalancerFields, HandoffPolicy: HandoffFields}


def test_openapi_describes_every_field_in_requests_and_responses():
    schemas = msgspec.json.decode(document(ROUTES))["components"]["schemas"]
    for section, request in SECTIONS.items():
        for kind in (section, request):
            properties = schemas[kind.__name__]["properties"]
            for field in fields(section):
                assert properties[field.name]["description"] == field.metadata["description"]


def test_defaults_are_valid_input():
    defaults = msgspec.convert(msgspec.to_builtins(Policy()), PolicyFields)
    changed = Policy(lease_ttl_s=99.0, balancer=BalancerPolicy(cooldown_s=1.0))
    # A request with every default resets a changed policy.
    assert merged(changed, defaults) == Policy()


@pytest.mark.parametrize("section", SECTIONS)
def test_every_field_rejects_out_of_range_numbers(section):
    for field in fields(section):
        for value in (-1, 10**16):
            with pytest.raises(msgspec.ValidationError, match=field.name):
                msgspec.convert({field.name: value}, SECTIONS[section])


@pytest.mark.parametrize(("given", "stored"), [("forever", None), (None, None), (0, 0.0)])
def test_forever_is_stored_as_none_and_zero_as_zero(given, stored):
    changes = msgspec.convert({"mass_failure_hold_s": given}, PolicyFields)
    assert merged(Policy(), changes).mass_failure_hold_s == stored
