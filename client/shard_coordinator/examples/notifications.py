"""Pushes notifications to devices, one at a time for each. A device is a shard while it is in use.

    export PUSH_URL=http://127.0.0.1:9000/push    # your gateway, which gets a POST for each message
    python -m shard_coordinator.examples.notifications --name a --port 8001 --folder /var/tmp
    curl http://127.0.0.1:8001/messages -d '{"phone-1": ["hello", "bye"], "phone-2": ["hello"]}'

Any process accepts messages for any devices, and responds once their owners have stored them. A
message stays in its device's outbox until the gateway has confirmed it, so a crash can repeat it.
If the gateway responds with 429, the device sleeps until the time in `Retry-After`.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final

import aiohttp
import msgspec
from aiohttp import web

from shard_coordinator import (
    CallFailed,
    Executor,
    Method,
    Operator,
    OutcomeUnknown,
    Router,
    Shard,
    SqlStore,
)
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


store_messages: Final = Method[list[str], None]("store_messages", raises=(OverflowError,))


@dataclass(slots=True)
class Device:
    """The state of one shard."""

    outbox: StoredValue[list[str]]
    has_mail: asyncio.Event = field(default_factory=asyncio.Event)
    retry_at: float = 0.0
    """It is not saved, because a new owner that pushes too early only gets another 429."""


class Notifications:
    """One process of the service."""

    _http: aiohttp.ClientSession
    _router: Router

    def __init__(self, options: Arguments, push_url: str) -> None:
        self._options: Final = options
        self._push_url: Final = push_url
        self._outboxes: Final = SqlStore(str(options.folder / "outboxes.sqlite"), type=list[str])

    async def open_device(self, shard: Shard) -> AsyncGenerator[Device]:
        """Load a device's outbox. The store saves it when the shard stops."""
        async with self._outboxes.open(shard), self._outboxes.use(shard) as outbox:
            if outbox.value and not shard.last_stop_was_clean:
                await asyncio.sleep(PUSH_TIMEOUT_S)  # the last owner's push may still be running
            yield Device(outbox)

    async def push_messages(self, shard: Shard, state: Device) -> None:
        """Push a device's messages in order. After an error, the executor runs this again."""
        while True:
            while state.outbox.value:
                await asyncio.sleep(state.retry_at - time.time())  # the shard may end here
                with shard.in_use():  # a move waits for the push
                    await state.outbox.save()  # so that an empty row means that no push is running
                    if retry_in_s := await self._push(shard, state.outbox.value[0]):
                        state.retry_at = time.time() + retry_in_s
                    else:
                        del state.outbox.value[0]
            state.has_mail.clear()
            await state.has_mail.wait()

    def next_push(self, _shard: Shard, state: Device) -> float | None:
        """Say in how many seconds an idle device must run again."""
        return state.retry_at - time.time() if state.outbox.value else None

    async def _push(self, shard: Shard, message: str) -> int:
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
            may_be_stored = isinstance(error, OutcomeUnknown | CallFailed)
            failures["unknown" if may_be_stored else "not_stored"][device] = str(error)
        return web.json_response(failures)

    async def store(self, _shard: Shard, messages: list[str], state: Device) -> None:
        """Add messages to a device's outbox, at its owner."""
        if len(state.outbox.value) + len(messages) > OUTBOX_MAX:
            raise OverflowError(f"an outbox holds at most {OUTBOX_MAX} messages")
        state.outbox.value.extend(messages)
        state.has_mail.set()
        await state.outbox.save()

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
            max_concurrent_callbacks=STARTS_MAX,
        )
        executor.serve(store_messages)(self.store)
        executor.task(self.push_messages)
        executor.wake_in(self.next_push)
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
