"""Executors that follow a list of keys, and a table that supplies it."""

import asyncio

from shard_coordinator import Executor

SIX = set("abcdef")


async def forever(_shard=None):
    await asyncio.Event().wait()


def follower(cluster, keys, name="a", task=forever, **options):
    executor = Executor(cluster.endpoints, namespace="test", name=name, keys=keys, **options)
    executor.task(task)
    return executor


class Table:
    def __init__(self, rows):
        self.rows = set(rows)

    async def __call__(self):
        if isinstance(self.rows, Exception):
            raise self.rows
        return self.rows
