"""Pushes notifications to devices, one at a time for each. A device is a shard while it is in use.

    export PUSH_URL=http://127.0.0.1:9000/push    # your gateway, which gets a POST for each message
    python -m shard_coordinator.examples.notifications --name a --port 8001 --folder /var/tmp
    curl http://127.0.0.1:8001/messages -d '{"phone-1": ["hello", "bye"], "phone-2": ["hello"]}'

Any process accepts messages for any devices, and responds once their owners have stored them. A
message stays in its device's outbox until the gateway has confirmed it, so a crash can repeat it.
If the gateway responds with 429, a timer repeats the push at the time in `Retry-After`.
"""

import asyncio
import os
import sys
from collections.abc import AsyncGenerator
from http import HTTPStatus
from typing import Final

import aiohttp
import msgspec
from aiohttp import web

from shard_coordinator import Executor, Method, Operator, OutcomeUnknown, Router, Shard, SqlStore
from shard_coordinator.examples.frontend import Arguments, main, serving, until_signalled
from shard_coordinator.stored import StoredValue

NAMESPACE: Final = "devices"
IDLE_S: Final = 60.0
"""A device's shard ends when it has had no message for this long."""
PUSH_TIMEOUT_S: Final = 5.0
"""The gateway finishes or abandons a push within this time."""
STARTS_MAX: Final = 500
"""Far above the default, so that the starts that wait after a crash do not delay new devices."""
OUTBOX_MAX: Final = 1_000
RETRY_S: Final = 3_600
"""The longest wait after a 429, and the wait if the gateway names none."""

store_messages: Final = Method[list[str], None]("store", raises=(OverflowError,), once=True)
push_next: Final = Method[None, None]("push_next", once=True)
"""A device with an outbox that is not empty has sent itself exactly one of these."""

type Outbox = StoredValue[list[str]]


class Notifications:
    """One process of the service."""

    _http: aiohttp.ClientSession
    _router: Router

    def __init__(self, options: Arguments, push_url: str) -> None:
        self._options: Final = options
        self._push_url: Final = push_url
        self._outboxes: Final = SqlStore(str(options.folder / "outboxes.sqlite"), type=list[str])

    async def open_device(self, shard: Shard) -> AsyncGenerator[Outbox]:
        """Load a device's outbox."""
        async with self._outboxes.open(shard), self._outboxes.use(shard) as outbox:
            if outbox.value and not shard.last_stop_was_clean:
                await asyncio.sleep(PUSH_TIMEOUT_S)  # the last owner's push may still be running
            yield outbox

    async def store(self, shard: Shard, messages: list[str], state: Outbox) -> None:
        """Add messages to a device's outbox, at its owner."""
        if len(state.value) + len(messages) > OUTBOX_MAX:
            raise OverflowError(f"an outbox holds at most {OUTBOX_MAX} messages")
        if messages and not state.value:
            state.send(shard.key, push_next, None)
        state.value.extend(messages)

    async def push(self, shard: Shard, _request: None, state: Outbox) -> None:
        """Push a device's first message. After an error or a crash, the kit runs this again."""
        if not (retry_in_s := await self._post(shard, state.value[0])):
            del state.value[0]
        if state.value:
            state.send(shard.key, push_next, None, after=retry_in_s)

    async def _post(self, shard: Shard, message: str) -> int:
        """Return 0 if the gateway has taken the message, or else the seconds until a retry."""
        body = {"device": shard.key, "epoch": shard.epoch, "message": message}
        try:
            async with asyncio.timeout(PUSH_TIMEOUT_S), self._http.post(self._push_url, json=body):
                return 0
        except aiohttp.ClientResponseError as error:
            if error.status != HTTPStatus.TOO_MANY_REQUESTS:
                raise
            seconds = error.headers.get("Retry-After", "") if error.headers else ""
            return max(1, min(int(seconds), RETRY_S)) if seconds.isdecimal() else RETRY_S

    async def on_messages(self, request: web.Request) -> web.Response:
        """POST /messages: store the messages of any devices, and list those that have failed."""
        results = await self._router.ask_many(await _read_messages(request), store_messages)
        failures: dict[str, dict[str, str]] = {"not_stored": {}, "unknown": {}}
        for device, error in results.errors.items():
            kind = "unknown" if isinstance(error, OutcomeUnknown) else "not_stored"
            failures[kind][device] = str(error)
        return web.json_response(failures)

    async def run(self) -> None:
        """Serve until SIGTERM or SIGINT."""
        endpoints = self._options.endpoints
        async with Operator(endpoints) as operator:
            await operator.create_namespace(NAMESPACE, policy={"idle_shard_ttl_s": IDLE_S})
        executor = Executor(
            endpoints,
            namespace=NAMESPACE,
            name=self._options.name,
            state=self.open_device,
            store=self._outboxes,
            max_concurrent_callbacks=STARTS_MAX,
        )
        executor.serve(store_messages)(self.store)
        executor.serve(push_next)(self.push)
        app = web.Application()
        app.router.add_post("/messages", self.on_messages)
        connector = aiohttp.TCPConnector(limit=0)  # pushes must not wait for each other
        async with (
            aiohttp.ClientSession(connector=connector, raise_for_status=True) as self._http,
            Router(endpoints, namespace=NAMESPACE) as self._router,
            serving(app, self._options.port) as address,
            executor,
        ):
            await until_signalled(executor, address)


async def _read_messages(request: web.Request) -> dict[str, list[str]]:
    try:
        return msgspec.json.decode(await request.read(), type=dict[str, list[str]])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise web.HTTPBadRequest(text=f"send each device's list of messages: {error}") from error


async def _run(options: Arguments) -> None:
    await Notifications(options, os.environ["PUSH_URL"]).run()


if __name__ == "__main__":
    if not os.environ.get("PUSH_URL"):
        sys.exit("Set PUSH_URL to the URL that is to get a POST for each message.")
    main(_run, __doc__)
