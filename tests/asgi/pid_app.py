"""An application that responds with its process ID, for tests that kill web workers.

`ShardMiddleware` makes each worker an executor, and forwards a request for `/k/KEY` to the owner of
that shard. The application creates the file `KEY-in-PID` when a shard starts. The shard "job" runs
without any request. With STICKY in the environment, requests instead go to the worker that began
their session, which the header `x-session` identifies.
"""

import os
import time
from pathlib import Path

from fastapi import FastAPI, Response

from shard_coordinator.asgi import ShardMiddleware, Sticky


def mark_start(shard):
    """The middleware runs this up to the `yield` when a shard starts, and the rest when it
    stops."""
    Path(f"{shard.key}-in-{os.getpid()}").touch()
    yield


def fork_a_lingering_child():
    """Fork a child that outlives this worker, and return once it runs.

    A worker holds a file lock whose release proves its exit, so the child must not keep that lock.
    """
    read_end, write_end = os.pipe()
    if os.fork() == 0:
        os.write(write_end, b"!")
        time.sleep(240)
        os._exit(0)
    os.read(read_end, 1)


app = FastAPI()
app.add_middleware(
    ShardMiddleware,
    namespace="crashes",
    key=Sticky(header="x-session") if "STICKY" in os.environ else "/k/{key}",
    state=mark_start,
    always=["job"],
    timeout_s=120,
)


@app.get("/k/{key}")
async def get_pid(key: str, response: Response):
    if key == "fork":
        fork_a_lingering_child()
    response.headers["x-session"] = "id"  # any session id will do
    return os.getpid()
