"""Sets up and sends requests to the application in `pid_app.py`, whose workers tests kill.

The application responds with its process ID, which tells a test whom to kill and who took over.
With sticky routing, which keeps a client's *session* on one worker, the header `x-session` names
it.
"""

import sys

import pytest

from tests.waiting import until

PID_APP = "tests.asgi.pid_app:app"
NAMESPACE = "crashes"
# A dead worker's lock file counts as proof of its exit only if it has this boot's ID.
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs the kernel's boot ID")


async def create_namespace_with_long_lease(operator):
    """Create the application's namespace, with a lease that outlasts the test.

    The lease starts short, because a new namespace assigns nothing for one lease.
    """
    policy = {"lease_ttl_s": 2, "heartbeat_interval_s": 0.5, "initial_hold_s": 0}
    await operator.create_namespace(NAMESPACE, kind="open", policy=policy)

    async def assigns_shards():  # `recovering` is true during the claim window
        return not (await operator.namespace(NAMESPACE)).recovering

    await until(assigns_shards, within_s=60)
    await operator.change_policy(NAMESPACE, {"lease_ttl_s": 300})


async def get_pid_and_session(http, url, **headers):
    """Return the serving process's ID and the session ID. Retries the 502 that a crash causes."""
    while True:
        async with http.get(url, headers=headers) as response:
            if response.status != 502:
                assert response.status == 200
                return await response.json(), response.headers["x-session"]


async def get_serving_pid(http, url):
    pid, _ = await get_pid_and_session(http, url)
    return pid
