"""The worker of `test_calls.py`: `call_worker FOLDER NAME DATABASE_URL ROUTER_TOKEN_FILE`.

A key's state lists the numbers of its calls. The file `begun` lists those of all runs of a handler.
"""

import asyncio
import os
import sys
from dataclasses import dataclass, field

from shard_coordinator import Executor, Method, Router, SqlStore

NAMESPACE = "calls"


@dataclass
class Note:
    number: int
    is_refused: bool = False
    then: str | None = None  # the key that the handler calls, with the negative number
    padding: bytes = field(default=b"", repr=False)


@dataclass
class Noted:
    key: str
    number: int
    worker: str


class RefusedError(Exception):
    pass


note = Method[Note, Noted]("note", raises=(RefusedError,))


async def main(folder, name, database_url, router_token_file):
    store = SqlStore(database_url, default=list)
    executor = Executor(namespace=NAMESPACE, name=name, host=name, state=store)
    router = Router(namespace=NAMESPACE, token_file=router_token_file)
    begun = os.open(f"{folder}/begun", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    @executor.serve(note)
    async def on_note(shard, request, state):
        os.write(begun, b"%d\n" % request.number)
        await asyncio.sleep(0.05)
        if request.is_refused:
            raise RefusedError(request.number)
        if request.then is not None:
            await router.ask(request.then, note, Note(-request.number), timeout_s=60)
        state.append(request.number)
        return Noted(shard.key, request.number, name)

    async with router, executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
