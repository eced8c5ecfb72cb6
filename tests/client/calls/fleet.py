"""Executors that serve one method, whose request says what the handler does."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field

from shard_coordinator import Executor, Method, errors


@dataclass
class Work:
    number: int = 0
    sleep_s: float = 0.0
    fail: str = ""  # a key of `ERRORS`
    then: list[str] = field(default_factory=list)  # the keys to call afterwards, each from the last


class ClosedError(Exception):
    def __init__(self, account):
        super().__init__(f"{account} is closed")
        self.account = account


class FrozenError(ClosedError):
    pass


ERRORS = {
    "declared": ClosedError,
    "subclass": FrozenError,
    "other": KeyError,
    "misdirected": errors.Misdirected,
    "timed_out": errors.TimedOut,
}

work = Method[Work, str]("work", raises=(ClosedError,))


class Fleet:
    """`begun` and `ended` count the runs of the handler by the request's number."""

    def __init__(self, cluster, router, stack):
        self.cluster, self.router, self.stack = cluster, router, stack
        self.begun, self.ended = Counter(), Counter()
        self.executors = {}

    def executor(self, name, **options):
        return Executor(self.cluster.endpoints, namespace="test", name=name, **options)

    async def enter(self, executor):
        self.executors[executor.name] = executor
        return await self.stack.enter_async_context(executor)

    async def add(self, name, limits=None, **options):
        executor = self.executor(name, **options)

        @executor.serve(work, **(limits or {}))
        async def on_work(shard, request):
            self.begun[request.number] += 1
            if request.sleep_s:
                await asyncio.sleep(request.sleep_s)
            if request.fail:
                raise ERRORS[request.fail](shard.key)
            if request.then:
                key, *rest = request.then
                await self.router.ask(
                    key, work, Work(request.number + 1, request.sleep_s, "", rest)
                )
            self.ended[request.number] += 1
            return name

        return await self.enter(executor)

    def start(self, key, request, method=work, **options):
        """Return a task whose result is the call's value or error."""

        async def ask():
            try:
                return await self.router.ask(key, method, request, **options)
            except Exception as error:  # noqa: BLE001
                return error

        return asyncio.create_task(ask())
