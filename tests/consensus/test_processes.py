"""Three real processes keep committing after SIGKILL, SIGSTOP and SIGCONT.

Each process runs `member.py`, which increments a replicated counter for as long as it leads.
`written` is the last counter value that the process saw committed.
"""

import asyncio
import contextlib
import json
import signal
import sys
import time

import pytest

from tests.ports import free_ports
from tests.waiting import until

pytestmark = pytest.mark.long


class Member:
    """A member process and its latest event of each kind."""

    def __init__(self, name):
        self.name = name
        self.role = None
        self.written = 0
        self.written_at_s = 0.0
        self.process = None
        self._reading = None

    async def start(self, peers):
        self.role = None
        self.process = await asyncio.create_subprocess_exec(
            sys.executable,
            *("-m", "tests.consensus.member", self.name, json.dumps(peers)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
        self._reading = asyncio.create_task(self._read())

    async def _read(self):
        async for line in self.process.stdout:
            event = json.loads(line)
            if "role" in event:
                self.role = event["role"]
            else:
                self.written, self.written_at_s = event["written"], event["at_s"]

    async def end(self, signum=signal.SIGKILL):
        if self.process.returncode is None:
            self.process.send_signal(signum)
        await self.process.wait()
        await self._reading
        self.process.stdin.close()


@contextlib.asynccontextmanager
async def three_processes():
    names = ("n1", "n2", "n3")
    peers = {n: f"127.0.0.1:{p}" for n, p in zip(names, free_ports(3), strict=True)}
    members = {name: Member(name) for name in names}
    try:
        for member in members.values():
            await member.start(peers)
        yield members, peers
    finally:
        for member in members.values():
            await member.end()


def member_that_wrote(members, since_s):
    """The member that wrote after this moment."""
    return next((m for m in members.values() if m.written_at_s > since_s), None)


@pytest.mark.timeout(60)
async def test_writes_resume_soon_after_the_leader_is_killed_and_none_is_lost():
    async with three_processes() as (members, peers):
        leader = await until(lambda: member_that_wrote(members, 0.0))
        for _ in range(3):
            await until(lambda old=leader: old.role == "leader")
            await leader.end()
            killed_s, written = time.monotonic(), leader.written
            others = {n: m for n, m in members.items() if m is not leader}
            successor = await until(lambda o=others, s=killed_s: member_that_wrote(o, s))
            assert successor.written_at_s - killed_s < 1.5  # the longest election timeout is 1 s
            assert successor.written > written  # counts on: nothing acknowledged is lost
            await leader.start(peers)
            await until(lambda old=leader: old.role == "follower")
            leader = successor


@pytest.mark.timeout(60)
async def test_a_leader_that_stalled_is_replaced_and_follows_when_it_wakes():
    async with three_processes() as (members, _):
        leader = await until(lambda: member_that_wrote(members, 0.0))
        leader.process.send_signal(signal.SIGSTOP)
        stopped_s = time.monotonic()
        others = {n: m for n, m in members.items() if m is not leader}
        successor = await until(lambda: member_that_wrote(others, stopped_s + 0.3))
        assert successor.written_at_s - stopped_s < 2.5
        leader.process.send_signal(signal.SIGCONT)
        await until(lambda: leader.role == "follower")
        count = leader.written
        await until(lambda: successor.written > count + 50)
        assert leader.written == count  # the old leader commits nothing more
