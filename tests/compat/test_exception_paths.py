"""Exceptions travel between web workers by the path of their class, so those classes cannot move.

A worker that does not find a class raises one of its bases instead. During a rolling deploy, an
`except` clause or an error handler would then miss the errors of the other release's workers.
"""

import pkgutil

import pytest

from shard_coordinator.values.errors import describe_error, rebuild_error
from tests.compat.release import VERSIONS, read_fixture

PUBLIC_ERRORS = read_fixture("kit.json", VERSIONS[-1])["shard_coordinator.errors"]
PATHS = [
    *(f"errors:{name}" for name in PUBLIC_ERRORS if name[0].isupper() and not name.isupper()),
    "asgi.exchange:ResponseInterrupted",
    "asgi.forwarding:OwnerError",
    "asgi.forwarding:OwnerLostError",
    "asgi.keys:BodyTooLargeError",
    "asgi.keys:ClientLeftError",
    "asgi.keys:KeyTypeError",
    "asgi.rejection:Reject",
    "asgi.sockets.calls:CallTimeoutError",
    "stored.backends:UnsavableError",
]


@pytest.mark.parametrize("path", PATHS)
def test_an_exception_is_sent_and_found_under_its_released_path(path):
    module, name = f"shard_coordinator.{path}".split(":")
    kind = pkgutil.resolve_name(f"{module}:{name}")
    described = describe_error(kind.__new__(kind))
    assert described["classes"][0] == (module, name)
    assert type(rebuild_error(described)) is kind
