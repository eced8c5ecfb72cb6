"""The rows of the table: each way in which the kit enters user code, or user code begins work."""

from dataclasses import dataclass, replace

from tests.ways.programs import (
    calls,
    commands,
    jobs,
    lifecycle,
    once,
    requests,
    senders,
    streams,
    tasks,
    web,
)
from tests.ways.programs.base import Program
from tests.ways.setups import (
    AT_SHARD,
    BESIDE_A_TASK,
    CALLBACKS,
    GENERATOR,
    HELD_SQL_STORE,
    HELD_STORE,
    OWN_FINALLY,
    SQL_STORE,
    STORE,
    Setup,
)


@dataclass(frozen=True)
class Way:
    name: str
    program: type[Program]
    setups: tuple[Setup, ...]
    is_plain: bool = False  # whether the user's code is a plain function, which runs in a thread


def plain(name, program, setups):
    return Way(f"plain {name}", program, setups, is_plain=True)


def both(name, program, setups):
    """Return the rows for async and for plain code."""
    return Way(name, program, setups), plain(name, program, setups)


HOLDERS = (CALLBACKS, AT_SHARD, GENERATOR, STORE)
PLAIN_HOLDERS = tuple(replace(setup, is_plain=True) for setup in HOLDERS)
FOR_TASKS = (OWN_FINALLY, STORE, GENERATOR)
FOR_WORK = (AT_SHARD, STORE, GENERATOR)
FOR_ALL_WORK = (*FOR_WORK, SQL_STORE, *BESIDE_A_TASK)
FOR_WEB = (STORE, GENERATOR, SQL_STORE)
STORES = (STORE, SQL_STORE)
HELD_STORES = (HELD_STORE, HELD_SQL_STORE)
PLAIN_STATES = tuple(replace(setup, is_plain=True) for setup in (GENERATOR, STORE))
FOR_CALLS = (*FOR_ALL_WORK, CALLBACKS, *PLAIN_STATES, *HELD_STORES)

WAYS = [
    Way("start", lifecycle.Start, HOLDERS),
    plain("start", lifecycle.Start, PLAIN_HOLDERS),
    Way("stop code", lifecycle.StopCode, (*HOLDERS, OWN_FINALLY)),
    plain("stop code", lifecycle.StopCode, (*PLAIN_HOLDERS, OWN_FINALLY)),
    *both("keys", lifecycle.KeyList, (AT_SHARD,)),
    *both("health", lifecycle.HealthCheck, (AT_SHARD,)),
    *both("task", tasks.Task, (*FOR_TASKS, SQL_STORE)),
    *both("stops_itself", tasks.SelfStoppingTask, FOR_TASKS),
    Way("task's child", tasks.ChildTask, FOR_TASKS),
    Way("task's Stored.use", tasks.UseInTask, STORES),
    Way("task's transaction", tasks.TransactionInTask, (STORE,)),
    Way("generator's task", tasks.GeneratorTask, (AT_SHARD, GENERATOR)),
    *both("command", commands.Command, (STORE, OWN_FINALLY)),
    *both("job", jobs.Job, (*FOR_ALL_WORK, HELD_STORE)),
    *both("waking job", jobs.WakingJob, (AT_SHARD, STORE)),
    *both("job's transaction", jobs.TransactionInJob, (STORE,)),
    *both("schedule", jobs.Schedule, (AT_SHARD,)),
    *both("in_use", requests.InUse, FOR_ALL_WORK),
    Way("Stored.use", requests.StoredUse, (*STORES, *BESIDE_A_TASK)),
    *both("transaction", requests.Transaction, STORES),
    *both("serve", calls.Ask, FOR_CALLS),
    *both("serve's transaction", calls.TransactionInCall, (*STORES, HELD_STORE)),
    *both("once", once.CallOnce, (SQL_STORE, HELD_SQL_STORE)),
    *both("message", once.Message, (SQL_STORE, HELD_SQL_STORE)),
    Way("stream's in_use", streams.BlockInStream, (*FOR_WORK, SQL_STORE, HELD_STORE)),
    Way("stream's transaction", streams.TransactionInStream, (STORE, HELD_STORE)),
    *both("receive", requests.Receive, FOR_ALL_WORK),
    Way("Switchboard.call", requests.BoardCall, FOR_ALL_WORK),
    plain("Switchboard.call", requests.BoardCall, FOR_WORK),
    *both("Switchboard.call_many", requests.BoardCallMany, FOR_WORK),
    *both("Switchboard.serving", requests.BoardServing, FOR_WORK),
    Way("call from a task", requests.CallFromTask, FOR_TASKS),
    Way("call_many from a task", requests.CallManyFromTask, FOR_TASKS),
    *both("web handler", web.Handler, (*FOR_WEB, HELD_STORE)),
    *both("web transaction", web.TransactionInHandler, STORES),
    *both("web job", web.WebJob, (STORE, GENERATOR, HELD_STORE)),
    Way("waking web job", web.WakingWebJob, (STORE, GENERATOR)),
    Way("WebSocket", web.Socket, FOR_WEB),
    Way("WebSocket's in_use", web.SocketWithBlock, (STORE, GENERATOR)),
    *both("Router.call", senders.RouterCall, (AT_SHARD,)),
    *both("Router.call_many", senders.RouterCallMany, (AT_SHARD,)),
]
