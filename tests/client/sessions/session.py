"""Runs an operator session: random `shardctl` commands, and reloads with broken node files.

Some commands are interrupted or lose a response. Each is checked against its `Plan`, and against
its own dry run. `commands.py` defines plans, *facts* (the modelled cluster state) and *effects*.

`Session.run` is the entry point, and `cluster` is the `SessionCluster` of `cluster.py`. A fact's
key is `(namespace, subject, name)`, such as `("jobs", "pin", "a")`, and an effect is the facts that
a command sets, with None for those that it removes. `SERVED` is the namespace that has executors. A
command's result has its exit `status` (`errors.DONE` is 0) and its output, `out` and `err`.
"""

# ruff: noqa: T201 - pytest shows the transcript of a failed session

import asyncio
import contextlib
import itertools
import random
import re
import threading
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from coordinator.core.commands import RecordFailedStops
from coordinator.process import Reloader, StartOptions
from coordinator.runtime.systemd import Notifier
from shard_coordinator.cli import errors
from shard_coordinator.transport import AiohttpTransport, TransportFailed
from tests.client import cli_run
from tests.client.sessions.commands import (
    BACKUPS,
    COMMANDS,
    EXPORTS,
    KEYS,
    NAMESPACES,
    SERVED,
    Draw,
    Plan,
    displaces,
    restore,
)
from tests.waiting import until

# By description, the name of a node's file and a function that corrupts its text.
BAD_FILES = {
    "an empty tokens file": ("tokens.toml", lambda _: ""),
    "a tokens file without tokens": ("tokens.toml", lambda _: "[tokens]\n"),
    "a truncated tokens file": ("tokens.toml", lambda text: text[:-20]),
    "an empty limit": ("tokens.toml", lambda text: text.replace('" }', '", namespaces = [] }')),
    "an empty certificate": ("api.pem", lambda _: ""),
    "the wrong CA": ("api-ca.pem", lambda _: Path("cluster/ca/ca.pem").read_text()),
    "empty settings": ("node.toml", lambda _: ""),
    "a misspelt setting": ("node.toml", lambda text: text.replace("tokens_file", "token_file")),
    "a misspelt path": ("node.toml", lambda text: text.replace("tokens.toml", "token.toml")),
}
FAULTS = ("Ctrl-C before a write", "Ctrl-C after a write", "a lost response")
BATCHED = {"backup restore": 12, "shard import": 3}
"""The commands that can end halfway, with their usual number of writes."""


def press_ctrl_c():
    raise KeyboardInterrupt


@contextlib.contextmanager
def inject_fault(fault, number):
    """Inject `fault` into the `number`th write request of the CLI. Executors are not affected."""
    request, writes = AiohttpTransport.request, itertools.count(1)

    async def faulty(transport, method, url, **options):
        is_cli = threading.current_thread() is not threading.main_thread()
        is_write = method != "GET" and not re.search("dry_run|/preview", url)
        if not (fault and is_cli and is_write and next(writes) == number):
            return await request(transport, method, url, **options)
        if fault != "Ctrl-C before a write":
            await request(transport, method, url, **options)
        if fault == "a lost response":
            raise TransportFailed("connection reset", was_sent=True)
        asyncio.get_running_loop().call_soon(press_ctrl_c)
        return await asyncio.Future()

    with patch.object(AiohttpTransport, "request", faulty):
        yield


def changed_facts(before, after):
    """Return the effect that turns one set of facts into another."""
    return {fact: after.get(fact) for fact in before | after if before.get(fact) != after.get(fact)}


def read_files(files):
    return {file: Path(file).read_bytes() for file in files}


def warnings_and_differences(result):
    """Return the warnings, and the differences that a restore lists."""
    return re.findall(r"^(?:warning:|[! ] \S+:) .*", result.err, re.MULTILINE)


@dataclass
class Step:
    """A command, its dry run if it has one, and the facts before and after it."""

    name: str
    plan: Plan
    dry_run: cli_run.CommandResult | None
    result: cli_run.CommandResult
    before: dict
    after: dict
    placement: dict
    """The running shards before the command, by executor."""
    stops: list
    """The executor and key of each shard that stopped during the command."""

    def check_effect(self):
        """Success has the whole effect, a refusal none, and an interruption at most the effect."""
        status, output = self.result.status, self.result.err
        actual = changed_facts(self.before, self.after)
        assert "internal error" not in output
        if status == errors.DONE:
            expected = changed_facts(self.before, self.before | self.plan.effect)
            assert actual == expected, "exit 0 without the expected effect"
        elif status != errors.INTERRUPTED:
            assert not actual, "a refused command changed something"
        elif self.name in BATCHED:
            counts = re.search(r"applied (\d+)(?:.*possibly (\d+))?", output)
            assert counts, "an interrupted command did not say how much it applied"
            keys = {(space, key) for space, subject, key in actual if subject in {"shard", "pin"}}
            # No more shards changed than it reported as applied or possibly applied.
            # `--replace` also removes pins and shards, so the bound is not checked with it.
            reported = sum(map(int, counts.groups(default=0)))
            assert "--replace" in self.plan.arguments or len(keys) <= reported
            # Only planned facts changed, apart from the mark of an unfinished restore.
            assert {fact for fact in actual if fact[1] != "restore"} <= self.plan.effect.keys()
        else:
            # An interrupted command with a single write has all of its effect or none.
            assert "may have been applied" in output
            assert actual in ({}, changed_facts(self.before, self.before | self.plan.effect))

    def check_dry_run(self, *, had_fault):
        """The dry run must predict the real run's exit status, warnings and destructive changes."""
        if self.dry_run is None or self.result.status == errors.INTERRUPTED:
            return
        assert self.dry_run.status == self.result.status, "the dry run had another exit code"
        predicted, actual = map(warnings_and_differences, (self.dry_run, self.result))
        # With an injected fault, the real run may print other warnings.
        assert had_fault or predicted == actual
        if self.name == "backup restore":
            # A restore that stopped a shard or overwrote a fact must have been announced by a line
            # that begins with "!".
            lost = [f for f in changed_facts(self.before, self.after) if self.before.get(f)]
            if self.stops or any(subject != "restore" for _, subject, _ in lost):
                assert "\n! " in f"\n{self.dry_run.err}", "the dry run showed nothing destructive"

    def check_stops(self):
        """Every shard that stopped must have a reason in the command or in the cluster state."""
        for executor, key in self.stops:
            count = len(self.placement[executor])
            assert self.plan.moves(executor, key) or any(
                displaces(facts, executor, key, count) for facts in (self.before, self.after)
            ), f"no command asked {executor} to stop {key}"


class Session:
    """One operator's session."""

    def __init__(self, cluster, seed):
        self.cluster, self.rng = cluster, random.Random(seed)
        self.bad_files = [*BAD_FILES][seed % 3 :: 3]  # Reloads are costly; three seeds use all.

    async def run(self, rounds):
        """Use every command `rounds` times. Then restore the first backup, and run every shard."""
        cluster, rng = self.cluster, self.rng
        # Put log format 3 into use with an entry that needs it and reports nothing. Otherwise a
        # repeated drain would keep its old expiry while a member is down, unlike in the model.
        command = RecordFailedStops(namespace=SERVED, executor="e1", stops=(), at_ms=0)
        await until(lambda: cluster.leader.consensus.format_for_all >= 3)
        await cluster.leader.store.execute(command)
        # Save the files that later commands restore or import.
        for file in ("first", *BACKUPS, *EXPORTS):
            name = "shard export" if file in EXPORTS else "backup save"
            await self.run_command(name, SERVED, Plan(file, writes=file))
        # Some commands appear twice, to run more often.
        names = [*COMMANDS, *BATCHED, "backup save", "cluster add-member", "shard pin"] * rounds
        rng.shuffle(names)
        # Split the commands among the bad files. Five of each part run while the file is bad.
        for index, description in enumerate(self.bad_files):
            part = names[index :: len(self.bad_files)]
            async with self.bad_file(description):
                for name in part[:5]:
                    await self.run_random_command(name)
            for name in part[5:]:
                await self.run_random_command(name)
        # Whatever the session did, the first backup must bring every shard back.
        plan = restore(Draw(0, cluster, {}), "first", replace=True)
        assert (await self.run_command("backup restore", SERVED, plan)).status == errors.DONE
        await until(lambda: set().union(*cluster.placement().values()) == set(KEYS))

    async def run_random_command(self, name):
        """Run a command, perhaps with a fault. Repeat it after a fault, and sometimes without."""
        rng, known = self.rng, self.cluster.facts()
        # One run per entry of `faults`, with the same random choices. None means no fault.
        seed, faults = rng.random(), [None]
        if rng.random() < 0.45:
            faults.insert(0, rng.choice([*FAULTS, None]))
        faulty_write = rng.randint(1, BATCHED.get(name, 1))
        for fault in faults:
            draw = Draw(seed, self.cluster, known)
            result = await self.run_command(
                name, draw.namespace, COMMANDS[name](draw), fault, faulty_write
            )
            if draw.has_typo and draw.namespace in NAMESPACES and not fault:
                assert result.status or warnings_and_differences(result), (
                    "a misspelt name was accepted silently"
                )

    async def run_command(self, name, namespace, plan, fault=None, faulty_write=0):
        """Run a command after its dry run, and check both."""
        cluster, log = self.cluster, self.cluster.callbacks.calls
        line = f"{name} {plan.arguments}" + ("" if name == "backup restore" else f" -n {namespace}")
        print(f"$ shardctl {line}", f"# with {fault} ({faulty_write})" if fault else "")
        before, placement, events = cluster.facts(), cluster.placement(), cluster.action_event_ids()
        files, logged = read_files(cluster.files), len(log)
        dry_run = None
        if any(option.name == "dry_run" for option in cli_run.commands_by_name()[name].params):
            dry_run = await cluster.shardctl(f"{line} --dry-run")
            await cluster.settle()
            assert (cluster.facts(), cluster.action_event_ids()) == (before, events), (
                "a dry run had effects"
            )
        with inject_fault(fault, faulty_write):
            result = await cluster.shardctl(line)
        print(f"{result.err}exit {result.status}")
        await cluster.settle()
        stops = [(executor, key) for executor, event, key in log[logged:] if event == "stop"]
        step = Step(name, plan, dry_run, result, before, cluster.facts(), placement, stops)
        step.check_effect()
        step.check_dry_run(had_fault=bool(fault))
        step.check_stops()
        if result.status == errors.DONE:
            await until(plan.is_done)
            if plan.writes:
                self.record_file(plan.writes, namespace if name == "shard export" else None)
                files.pop(plan.writes, None)
        # No other saved file has changed.
        assert files == read_files(files)
        # Record what undoing each new action would do, for a later `events undo`.
        if name not in BATCHED:
            for event in sorted(cluster.action_event_ids() - events):
                cluster.inverses[namespace][event] = changed_facts(step.after, before), plan.moves
        return result

    def record_file(self, file, exported):
        """Remember the facts in a saved file. `exported` is its namespace, or None for a backup."""
        files = self.cluster.files
        if file in files:
            assert bool(exported) == bool(files[file][0]), "a file of the other kind was replaced"
        files[file] = exported, self.cluster.facts()

    @contextlib.asynccontextmanager
    async def bad_file(self, description):
        """Give every node a bad file and reload. They must report it and serve as before."""
        print(f"# reload with {description}")
        file, corrupt = BAD_FILES[description]
        paths = [Path("cluster", node.settings.node.name, file) for node in self.cluster.nodes]
        originals = {path: path.read_text() for path in paths}
        await self.reload(
            {path: corrupt(text) for path, text in originals.items()}, is_refused=True
        )
        yield
        await self.reload(originals, is_refused=False)

    async def reload(self, texts, *, is_refused):
        """Write the files, reload every node, and check that all or none report a refusal."""
        cluster, callbacks_before = self.cluster, len(self.cluster.callbacks.calls)
        for path, text in texts.items():
            path.write_text(text)
        for node in cluster.nodes:
            options = StartOptions(
                settings=node.settings, load=cluster.settings_loader(node.settings.node.name)
            )
            with patch("coordinator.process.set_up_logs"):
                await Reloader(node, options, Notifier({})).reload()

        async def is_reported():
            result = await cluster.shardctl("cluster check")
            # Status 1 means that the check found problems, which a refused reload is.
            assert result.status < 2, f"a reload locked the operator out: {result.out}"
            reported = set(re.findall(r"(n\d): reload[\w ]* refused", result.out))
            return len(reported) == (len(cluster.nodes) if is_refused else 0)

        await until(is_reported)
        assert len(cluster.callbacks.calls) == callbacks_before  # no shard started or stopped
