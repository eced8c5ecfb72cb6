"""Takes an upload of messages that hold the event loop, for a web server in another process."""

import os
import sys
import time

from fastapi import FastAPI, WebSocket

from shard_coordinator.asgi import ShardMiddleware, Sticky

app = FastAPI()
key = Sticky(header="session") if os.environ["KEY"] == "sticky" else "/k/{key}"
app.add_middleware(ShardMiddleware, namespace="uploads", key=key)


@app.websocket("/k/x")
async def upload(socket: WebSocket):
    await socket.accept()
    async for text in socket.iter_text():
        time.sleep(0.005)  # noqa: ASYNC251 - it holds the loop
        print("stored", text.strip(), file=sys.stderr, flush=True)  # noqa: T201 - the test reads it
