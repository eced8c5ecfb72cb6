"""`Sticky` ids that a release gave to clients still name their worker, and the reverse.

`recorder/sticky.py` recorded the headers of responses as the application set them, and as the
worker at "address" sent them to the client.
"""

import re

import msgspec
import pytest

from shard_coordinator.asgi import Sticky
from shard_coordinator.asgi.sessions.ids import SessionReader, tag_of
from shard_coordinator.asgi.sessions.placement import Load
from shard_coordinator.link.control import Control
from tests.compat.compare import lost_or_changed_values
from tests.compat.release import read_fixture_of_each_release, versions_and_keys

STICKY = read_fixture_of_each_release("sticky.json")
RESPONSES = {version: recorded["responses"] for version, recorded in STICKY.items()}

each_response = pytest.mark.parametrize(("version", "name"), versions_and_keys(RESPONSES))


def encoded(headers):
    return [(name.encode(), value.encode()) for name, value in headers]


def next_request_headers(response_headers):
    """Return what a client sends back."""
    return encoded(
        ("cookie", value.partition(";")[0]) if name == "set-cookie" else (name, value)
        for name, value in response_headers
    )


def without_random_part(headers):
    """The middleware's own cookie ends with eight random digits."""
    return {(name, re.sub(rb"~[0-9a-f]{8};", b"~;", value)) for name, value in headers}


@each_response
def test_a_released_id_names_its_worker_and_reaches_the_application_unchanged(version, name):
    recorded = RESPONSES[version][name]
    scope = {"headers": next_request_headers(recorded["to_client"])}
    session = SessionReader(Sticky(**recorded["sticky"]), "shop").take_session(scope)
    assert session.tags == [tag_of(STICKY[version]["address"])]
    assert scope["headers"] == next_request_headers(recorded["from_application"])


@each_response
async def test_clients_get_the_ids_that_the_release_reads(version, name):
    recorded, sent = RESPONSES[version][name], []

    async def send(message):
        sent.extend(message["headers"])

    session = SessionReader(Sticky(**recorded["sticky"]), "shop").take_session({"headers": []})
    session.worker = tag_of(STICKY[version]["address"])
    headers = encoded(recorded["from_application"])
    await session.tagging(send)({"type": "http.response.start", "headers": headers})
    assert without_random_part(sent) >= without_random_part(encoded(recorded["to_client"]))


@pytest.mark.parametrize("version", STICKY)
def test_sessions_and_loads_keep_their_names_on_the_link(version):
    recorded = STICKY[version]
    assert recorded["link_keys"] == [Control.NEW_SESSION, Control.EXISTING_SESSION, Control.LOAD]
    load = msgspec.to_builtins(Load(**recorded["load"]))
    assert lost_or_changed_values(recorded["load"], load) == []
