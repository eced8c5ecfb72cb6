"""The rules that decide whether a caller may use a route, tested without a node.

Each route requires one permission, and `GRANTS` maps roles to permissions. An *open* route needs no
credential. `REPORT` allows heartbeats, and `FOLLOW` allows reading an executor's assignments. A
`Scope` limits a credential to names or prefixes; an empty one allows all.

A route with `filters_namespaces` omits from its response the namespaces outside the caller's scope.
"""

import pytest
from aiohttp.test_utils import make_mocked_request
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.api.auth.access import AccessControl
from coordinator.api.auth.permissions import (
    ANONYMOUS,
    GRANTS,
    UNRESTRICTED,
    Caller,
    Permission,
    Role,
    Scope,
    permission_error,
)
from coordinator.api.auth.tokens import generate_token, hash_token, parse_tokens
from coordinator.api.http.problems import ApiError
from coordinator.api.routes import ROUTES
from coordinator.config.settings import Settings
from coordinator.runtime.clock import SystemClock
from tests.api.responses import OPENAPI_DOCUMENT

SETTINGS = Settings()
VIEWER_ROUTE = next(route for route in ROUTES if route.path == "/v1/namespaces")


def test_every_permission_is_granted_to_some_role_and_to_the_unrestricted_caller():
    assert set().union(*GRANTS.values()) == set(Permission)
    assert all(UNRESTRICTED.may(permission) for permission in Permission)


def test_an_anonymous_caller_may_use_only_open_routes():
    for route in ROUTES:
        error = permission_error(
            ANONYMOUS,
            route.permission,
            namespace="mine",
            executor=None,
            filters_namespaces=route.filters_namespaces,
        )
        assert (error is None) is (route.permission is Permission.OPEN), route.path


@pytest.mark.parametrize(
    ("patterns", "name", "admits"),
    [
        ((), "anything", True),
        (("orders",), "orders", True),
        (("orders",), "orders-2", False),
        (("orders-*",), "orders-2", True),
        (("orders-*",), "orders", False),
        (("orders-*",), "Orders-2", False),
        (("a", "b*"), "bc", True),
        (("",), "", True),
        (("",), "a", False),
    ],
)
def test_scope_matches_names_and_prefixes(patterns: tuple[str, ...], name: str, *, admits: bool):
    assert Scope(patterns).admits(name) is admits


def test_executor_scope_limits_the_report_and_follow_permissions():
    caller = Caller(label="one", role=Role.EXECUTOR, executors=Scope(("e-*",)))

    def error_for(permission: Permission, executor: str) -> str | None:
        return permission_error(
            caller, permission, namespace="n", executor=executor, filters_namespaces=False
        )

    assert error_for(Permission.REPORT, "e-1") is None
    limited = "permission is limited to other executors"
    assert error_for(Permission.REPORT, "f-1") == f"the 'report' {limited}"
    assert error_for(Permission.FOLLOW, "f-1") == f"the 'follow' {limited}"


def test_openapi_marks_the_open_routes():
    assert OPENAPI_DOCUMENT["security"] == [{"bearer": []}, {"certificate": []}]
    for route in ROUTES:
        operation = OPENAPI_DOCUMENT["paths"][route.path][route.method.lower()]
        is_open = route.permission is Permission.OPEN
        assert (operation.get("security") == []) is is_open, route.path
        assert ("401" in operation["responses"]) is not is_open, route.path


@settings(derandomize=True, max_examples=20, deadline=None)
@given(st.text(st.characters(max_codepoint=255, exclude_characters="\r\n\0"), max_size=600))
def test_only_a_valid_authorization_header_is_accepted(text: str):
    token = generate_token()
    line = f'a = {{ role = "operator", sha256 = "{hash_token(token).hex()}" }}'
    access = AccessControl(SETTINGS, SystemClock(), parse_tokens(f"[tokens]\n{line}"))
    suffix = text if text.strip() else "."  # white space alone would leave the token valid
    for header in (text, f"Bearer {text}", f"Bearer {token}{suffix}", f"Basic {token}"):
        request = make_mocked_request("GET", "/v1/namespaces", headers={"Authorization": header})
        with pytest.raises(ApiError) as raised:
            access.authorize(request, path={}, route=VIEWER_ROUTE)
        assert raised.value.reason in {"unauthenticated", "rate_limited"}
    # The scheme's case and surrounding spaces do not matter.
    valid_request = make_mocked_request("GET", "/", headers={"Authorization": f"bEARER  {token} "})
    assert access.authorize(valid_request, path={}, route=VIEWER_ROUTE).label == "a"
