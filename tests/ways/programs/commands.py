"""A task that runs the piece as a command: a real process, under a real supervisor.

A shell cannot reach the shard's value or wait for virtual time. So it reports each step through a
socket, and a task outside the kit changes the value for it and tells it when to go on.
"""

import asyncio
import socket
from pathlib import Path

from shard_coordinator import blocking, run_command
from tests.ways.bodies import ERROR_TEXT
from tests.ways.programs.tasks import Task
from tests.ways.record import KEY
from tests.ways.stops import NO_STOP

# Like a worker, it finishes its job after SIGTERM. That signal also interrupts `read`.
# It ends only after its credit, because a plain task's thread saves as soon as it has ended.
_SCRIPT = """
trap 'echo told' TERM
echo began
until read status <&1; do :; done
[ "$status" = 0 ] && echo done && until read credited <&1; do :; done
exit "$status"
"""


class Command(Task):
    starts_processes = True
    own_limit_s = 10.0

    @classmethod
    def bodies_under(cls, stop):
        if stop is NO_STOP:
            return ("OSError",)  # it exits with status 1
        if stop.name == "kill":  # `LocalCluster` would leave the pipe to the supervisor open
            return ()
        if stop.name in ("idle", "sleep"):  # a command is no use, so it has its usual limit
            return ("short",)
        return [body for body in stop.bodies if body not in ("late_use", "thread")]

    def __init__(self, world, name):
        super().__init__(world, name)
        # The errors of a command name only its program.
        program = Path(world.folder, f"{ERROR_TEXT}-{name}")
        program.symlink_to("/bin/sh")
        self._command = [program, "-c", _SCRIPT]

    async def step(self, shard, state):
        if self.is_first and shard.key == KEY:
            with self._connect(shard, state) as output:
                await run_command(shard, self._command, stdout=output.fileno())

    def step_plain(self, shard, state):
        if self.is_first and shard.key == KEY:
            with self._connect(shard, state) as output:
                blocking.run_command(shard, self._command, stdout=output.fileno())

    def _connect(self, shard, state):
        ours, output = socket.socketpair()
        self.world.call_soon(self.world.spawn, self._follow(ours, shard, state))
        return output

    async def _follow(self, connection, shard, state):
        reader, writer = await asyncio.open_connection(sock=connection)
        piece = None
        async for line in reader:
            if line == b"began\n":
                piece = self.code.begin(shard)
                state["debits"] += piece is not None
                status = b"1\n" if self.scene.body == "OSError" else b"0\n"
                length_s = self.scene.length_s if piece else 0.0
                job = asyncio.get_running_loop().call_later(length_s, writer.write, status)
            elif line == b"told\n" and piece and self.scene.body == "watching":
                piece.was_told = True
                job.cancel()
                writer.write(status)
            elif line == b"done\n":
                if piece:
                    state["credits"] += 1
                    piece.outcome, piece.ended = "done", self.world.now()
                writer.write(b"credited\n")
        if piece and piece.outcome != "done":  # every process has closed the socket
            job.cancel()
            piece.outcome, piece.ended = "killed", self.world.now()
        writer.close()
