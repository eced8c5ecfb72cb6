"""The task of `shardctl run`, which keeps one command running for a shard."""

import asyncio
import contextlib
import logging
from dataclasses import dataclass
from typing import Final

from shard_coordinator.command.prefixed_output import STDERR, STDOUT, prefixed
from shard_coordinator.command.runner import ProcessOptions, StopOptions, run_supervised
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.command")

_START_EVERY_S: Final = 1.0  # for a command that keeps exiting at once
_RESTART_DELAY_S: Final = 0.1  # the signal that ended the command may be about to end this process
_DAEMON_START_S: Final = 5.0  # a command that exits sooner and leaves processes was a launcher


@dataclass
class Service:
    """A command, and how to run it."""

    command: list[str]
    stop: StopOptions
    has_prefix: bool
    is_leaving: bool = False

    async def __call__(self, shard: Shard) -> None:
        """Run the command again after each exit with status 0. Any other exit raises."""
        loop = asyncio.get_running_loop()
        while not self.is_leaving:
            began_at = loop.time()
            has_left_processes = await self._run_once(shard)
            ran_s = loop.time() - began_at
            if has_left_processes and ran_s < _DAEMON_START_S:
                raise ChildProcessError(
                    "the command exited with status 0 and left processes behind;"
                    " it must stay in the foreground"
                )
            await asyncio.sleep(max(_RESTART_DELAY_S, _START_EVERY_S - ran_s))
        await loop.create_future()  # a return before the shard's stop would be a failure

    async def _run_once(self, shard: Shard) -> bool:
        _log.info("command_starts shard=%r epoch=%d", shard.key, shard.epoch)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(_log.info, "command_ended shard=%r", shard.key)
            options: ProcessOptions = {}
            if self.has_prefix:
                prefix = f"{shard.key} | "
                options["stdout"] = await stack.enter_async_context(prefixed(STDOUT, prefix))
                options["stderr"] = await stack.enter_async_context(prefixed(STDERR, prefix))
            return await run_supervised(shard, self.command, self.stop, options)
