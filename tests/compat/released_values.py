"""Changes stored values that have Pydantic dataclasses, under a release.

The tests import this module for its types. Its arguments are a database's URL and an epoch.
"""

import asyncio
import dataclasses
import datetime as dt
import sys
from collections import OrderedDict
from typing import Annotated

import pydantic

from shard_coordinator import SqlStore
from shard_coordinator.testing import LoneShard

Reversed = Annotated[
    str,
    pydantic.PlainSerializer(lambda text: f"hidden:{text[::-1]}"),
    pydantic.AfterValidator(lambda text: text[:6:-1] if text.startswith("hidden:") else text),
]


@pydantic.dataclasses.dataclass
class Account:
    card: Reversed = ""
    password: str = pydantic.Field("", exclude=True)
    visits: int = 0


@pydantic.dataclasses.dataclass
class Picture:
    content: bytes
    lifetime: dt.timedelta
    token: str = pydantic.Field("", exclude=True)


type Accounts = list[Account]


@dataclasses.dataclass
class Team:
    accounts: Accounts = dataclasses.field(default_factory=list)
    picture: Picture | None = None
    recent: dict[str, str] = dataclasses.field(default_factory=dict)
    visits: int = 0


FIRST_VALUES = {
    "account": Account("4111", "hunter2"),
    "team": Team(
        [Account("4111", "hunter2")],
        Picture(b"\xff\0", dt.timedelta(400), "hunter2"),
        OrderedDict(b="😀", a="é"),
    ),
}


async def visit(url, epoch):
    """Count a visit in each key, and return the values as they were loaded."""
    loaded = {}
    for key, first in FIRST_VALUES.items():
        store, shard = SqlStore(url, type=type(first), timeout_s=60), LoneShard(key, epoch=epoch)
        async with store.open(shard), store.use(shard) as stored:
            loaded[key] = value = stored.value if stored.value.visits else first
            stored.value = dataclasses.replace(value, visits=value.visits + 1)
            await stored.save()
    return loaded


if __name__ == "__main__":
    asyncio.run(visit(sys.argv[1], int(sys.argv[2])))
