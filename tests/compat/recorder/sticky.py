"""Records the `Sticky` ids and cookies that clients get, and the names of sessions on the link.

This runs inside an unpacked release. `test_sticky.py` presents the ids to the current code.
"""

import msgspec

from shard_coordinator.asgi import Sticky
from shard_coordinator.asgi.sessions.ids import SessionReader, tag_of
from shard_coordinator.asgi.sessions.placement import Load
from shard_coordinator.link.control import Control

LINK_KEYS = [Control.NEW_SESSION, Control.EXISTING_SESSION, Control.LOAD]
ADDRESS = "10.0.0.1:7000"
# By name: the arguments of `Sticky`, and the headers of the application's response.
RESPONSES = {
    "header": ({"header": "X-Session"}, [("x-session", "abc~1")]),
    "cookie": ({"cookie": "sid"}, [("set-cookie", "sid=abc; Path=/")]),
    "quoted cookie": ({"cookie": "sid"}, [("set-cookie", 'sid="a b"; HttpOnly')]),
    "no cookie": ({"cookie": "sid"}, []),
    "partitioned": ({"cookie": "sid", "secure": True}, []),
}


async def _sent_to_client(arguments, headers):
    sent = []

    async def send(message):
        sent.extend((name.decode(), value.decode()) for name, value in message["headers"])

    # The namespace is part of a cookie's name, so `test_sticky.py` uses the same one.
    session = SessionReader(Sticky(**arguments), "shop").take_session({"headers": []})
    session.worker = tag_of(ADDRESS)
    encoded = [(name.encode(), value.encode()) for name, value in headers]
    await session.tagging(send)({"type": "http.response.start", "headers": encoded})
    return sent


async def record_sticky():
    """Return each response's headers before and after the middleware of the worker at `ADDRESS`."""
    return {
        "address": ADDRESS,
        "responses": {
            name: {
                "sticky": arguments,
                "from_application": headers,
                "to_client": await _sent_to_client(arguments, headers),
            }
            for name, (arguments, headers) in RESPONSES.items()
        },
        "link_keys": LINK_KEYS,
        "load": msgspec.to_builtins(Load(sessions=2.0, cpu=0.5)),
    }
