"""An application that responds with its process ID, for tests that kill web workers.

It creates the file `KEY-in-PID` when a shard starts. The shard "job" runs without any request. With
STICKY in the environment, requests go to the worker that began their session.
"""

import os
import time
from pathlib import Path

from fastapi import FastAPI, Response

from shard_coordinator.asgi import ShardMiddleware, Sticky


def mark_start(shard):
    Path(f"{shard.key}-in-{os.getpid()}").touch()
    yield


def fork_a_lingering_child():
    """Return once the child runs. It outlives its parent, and must not keep the parent's lock."""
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
    response.headers["x-session"] = "id"
    return os.getpid()
