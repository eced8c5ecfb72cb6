"""Three real processes keep committing after SIGKILL, SIGSTOP and SIGCONT.

Each process runs `member.py`, which increments a replicated counter for as long as it leads.
It prints an event for each change of its role, and for each counter value that it saw committed.
"""

import asyncio
import contextlib
import json
import signal
import sys
import time

import pytest

from tests.ports import free_port
from tests.waiting import until

pytestmark = pytest.mark.long


class MemberProcess:
    """A member process and its latest event of each kind."""

    def __init__(self, name):
        self.name = name
        self.role = None
        self.last_count = 0
        self.counts = set()
        self.committed_at_s = 0.0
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
                self.last_count, self.committed_at_s = event["written"], event["at_s"]
                self.counts.add(self.last_count)

    async def kill(self):
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()
        await self._reading
        self.process.stdin.close()


@contextlib.asynccontextmanager
async def three_processes():
    names = ("n1", "n2", "n3")
    peers = {name: f"127.0.0.1:{free_port()}" for name in names}
    members = {name: MemberProcess(name) for name in names}
    try:
        for member in members.values():
            await member.start(peers)
        yield members, peers
    finally:
        for member in members.values():
            await member.kill()


async def wait_for_commit(members, after_s=0.0):
    """Wait until one of the members commits later than `after_s`, and return that member."""
    writers = await until(lambda: [member for member in members if member.committed_at_s > after_s])
    return writers[0]


async def wait_for_role(member, role):
    await until(lambda: member.role == role)


async def test_writes_resume_soon_after_the_leader_is_killed_and_none_is_lost():
    async with three_processes() as (members, peers):
        leader = await wait_for_commit(members.values())
        # In later rounds, the majority includes a member that was killed and restarted.
        for _ in range(3):
            await wait_for_role(leader, "leader")
            await leader.kill()
            killed_s, last_count = time.monotonic(), leader.last_count
            others = [member for member in members.values() if member is not leader]
            successor = await wait_for_commit(others, after_s=killed_s)
            assert successor.committed_at_s - killed_s < 1.5  # the longest election timeout is 1 s
            assert successor.last_count > last_count  # no acknowledged increment was lost
            await leader.start(peers)
            await wait_for_role(leader, "follower")
            leader = successor


async def test_a_leader_that_stalled_is_replaced_and_follows_when_it_wakes():
    async with three_processes() as (members, _):
        leader = await wait_for_commit(members.values())
        leader.process.send_signal(signal.SIGSTOP)
        stopped_s = time.monotonic()
        others = [member for member in members.values() if member is not leader]
        successor = await wait_for_commit(others, after_s=stopped_s)
        assert successor.committed_at_s - stopped_s < 2.5
        count = successor.last_count
        leader.process.send_signal(signal.SIGCONT)
        await wait_for_role(leader, "follower")
        # Fifty further commits give the old leader time to report one, if it wrongly could.
        later = successor.last_count + 50
        await until(lambda: successor.last_count > later)
        # It may still report a write from before its stall, which the successor has committed.
        assert leader.last_count < count
        assert leader.counts.isdisjoint(successor.counts)
