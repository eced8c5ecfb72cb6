"""Real workers transfer money through kills and a freeze, beside a worker of the last release.

An account with receipts and waiting messages passes to that worker, which writes it, and back.
"""

import asyncio
import contextlib
import itertools
import json
import random
import signal
import sys
from collections import Counter

import pytest

from shard_coordinator import Operator, Router, errors
from tests.client.fencing.databases import run_on_databases
from tests.client.stored.database import conftest as databases
from tests.compat import released_bank_worker as worker
from tests.compat.released_bank_worker import NAMESPACE, START, OverdrawnError, Transfer
from tests.compat.released_programs import script_command
from tests.seeds import SEED
from tests.system.cluster import NodeProcesses
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
postgresql, mariadb, db, url = databases.postgresql, databases.mariadb, databases.db, databases.url

SETTINGS = f"""
[namespaces.{NAMESPACE}]
kind = "open"
[namespaces.{NAMESPACE}.policy]
initial_hold_s = 0.0
lease_ttl_s = 6.0
heartbeat_interval_s = 1.0
mass_failure_ratio = 1.0
balancer = {{ mode = "off" }}
"""
KEYS = [f"k{number}" for number in range(8)]
PATIENCE_S = 120
POLL_S = 0.2
transfer, _ = worker.once_methods()


class Bank:
    """Each account has one client, so those of the old worker hold up no others."""

    def __init__(self, router, operator):
        self.router, self.operator, self.rng = router, operator, random.Random(SEED)
        self.answers = {}  # by ID: the key, the request, and the answer or None
        self.is_open = True
        self.refusals = 0

    async def ask(self, key, request):
        while True:
            try:
                return await self.router.ask(key, transfer, request, id=request.id)
            except OverdrawnError:
                return None
            except errors.CallRefused:  # by the old worker
                self.refusals += 1
            except errors.ShardParked:  # so many crashes make the leader suspect a key
                with contextlib.suppress(errors.ShardCoordinatorError):
                    await self.operator.undrain_shard(NAMESPACE, key)
            except errors.Unavailable:
                pass
            await asyncio.sleep(POLL_S)

    async def client(self, key):
        rng = self.rng
        for turn in itertools.takewhile(lambda _: self.is_open, itertools.count()):
            after = rng.choice([0, 0, 0, 2])
            request = Transfer(f"{key}.{turn}", rng.choice(KEYS), rng.randint(1, 400), after)
            self.answers[request.id] = key, request, await self.ask(key, request)

    async def until(self, condition):
        async def is_true():
            await asyncio.sleep(POLL_S)
            for key in filter(self.router.is_parked, KEYS):
                with contextlib.suppress(errors.ShardCoordinatorError):
                    await self.operator.undrain_shard(NAMESPACE, key)
            return condition()

        await until(is_true, PATIENCE_S)

    async def more_transfers(self):
        count = len(self.answers)
        await self.until(lambda: len(self.answers) > count + 40)

    def busiest(self, names):
        owners = Counter(owner.executor for owner in self.router.owners().values())
        return max(names, key=owners.__getitem__)

    async def has_joined(self, name):
        await asyncio.sleep(POLL_S)
        return name in [one.executor for one in await self.operator.executors(NAMESPACE)]


@run_on_databases("sqlite", "postgresql", "mariadb")
async def test_each_transfer_takes_effect_once(tmp_path, processes, release_dir, db, url):
    new, names = set(), (f"new-{number}" for number in itertools.count())

    async def start(name=None):
        command, has_once = script_command(release_dir, "released_bank_worker"), "no"
        if name is None:
            command, has_once = [sys.executable, "-m", worker.__name__], "yes"
            new.add(name := next(names))
        await processes.start(name, [*command, name, nodes.urls[0], url, has_once])
        await until(lambda: bank.has_joined(name), PATIENCE_S)

    async def kill_one():
        await bank.more_transfers()
        new.remove(name := bank.busiest(new))
        await processes.kill(name)
        await start()

    async def freeze_one():
        await bank.more_transfers()
        processes.send_signal(name := bank.busiest(new), signal.SIGSTOP)
        await asyncio.sleep(8)  # beyond its lease
        processes.send_signal(name, signal.SIGCONT)

    async def pass_to_old_worker(key):
        await start("old")
        await operator.pin_shard(NAMESPACE, key, "old", reason="a rollback")
        await bank.until(lambda: getattr(router.owner(key), "executor", None) == "old")
        assert await router.ask(key, worker.visit, None, timeout_s=PATIENCE_S) == "old"
        waiting = f"SELECT 1 FROM shard_message WHERE state_key = '{key}'"  # noqa: S608
        await bank.until(lambda: bank.refusals and db.execute(waiting))
        await operator.cordon_executor(NAMESPACE, "old")  # or it could get all the accounts

    async with (
        NodeProcesses(tmp_path, processes, 1, extra_settings=SETTINGS) as nodes,
        Router(nodes.urls, namespace=NAMESPACE) as router,
        Operator(nodes.urls, timeout_s=PATIENCE_S) as operator,
        asyncio.TaskGroup() as tasks,
    ):
        bank = Bank(router, operator)
        await asyncio.gather(start(), start())
        clients = [tasks.create_task(bank.client(key)) for key in KEYS]
        await bank.until(lambda: all(f"{key}.1" in bank.answers for key in KEYS))
        await pass_to_old_worker(KEYS[0])
        await kill_one()
        await processes.kill("old")
        await operator.unpin_shard(NAMESPACE, KEYS[0])
        for fault in (kill_one, freeze_one, kill_one, bank.more_transfers):
            await fault()
        bank.is_open = False
        await bank.until(lambda: all(client.done() for client in clients))
        # A repeat gets its first answer, also from the time before the old worker.
        for key, request, answer in list(bank.answers.values())[:50]:
            assert await bank.ask(key, request) == answer
        await bank.until(lambda: not db.execute("SELECT 1 FROM shard_message"))

    accounts = [json.loads(text) for (text,) in db.execute("SELECT value FROM shard_state")]
    done = [one for one, (*_, answer) in bank.answers.items() if answer is not None]
    effects = Counter(one for account in accounts for one in account["effects"])
    assert effects == Counter(sign + one for one in done for sign in "+-")
    assert sum(account["cents"] for account in accounts) == START * len(KEYS)
    assert sum(account["visits"] for account in accounts) == 1
