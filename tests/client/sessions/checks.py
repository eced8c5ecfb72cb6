"""Checks that a `shardctl` command did what was planned, and what its dry run predicted.

`session.py` runs random commands against a real cluster, and builds a `Step` for each. The cluster
is modelled as a dict of *facts*, such as `Fact("jobs", "park", "a"): True`. A plan's *effect* is
the facts that the command must change. A command's result has its exit `status` and its stderr,
`err`.

Two commands are *batched*: they load a file in several requests, and so can end halfway. They are
`shard import` and `backup restore`. An interrupted restore leaves a mark, the fact "restore".
"""

import re
from dataclasses import dataclass

from shard_coordinator.cli import errors
from tests.client import cli_run
from tests.client.sessions.model import (
    WRITES_BY_BATCHED_COMMAND,
    Plan,
    changed_facts,
    facts_require_stop,
)


def warnings_and_differences(result):
    """Return the warnings in stderr, and the differences that a restore lists there.

    A difference is "! NAMESPACE: CHANGE" if it is destructive, and otherwise has a space for "!".
    """
    return re.findall(r"^(?:warning:|[! ] \S+:) .*", result.err, re.MULTILINE)


@dataclass
class Step:
    """A command that has run, with what was observed around it."""

    name: str
    plan: Plan
    dry_run: cli_run.CommandResult | None  # None if the command has no such option
    result: cli_run.CommandResult
    had_fault: bool  # the test interrupted the command, or dropped a response
    facts_before: dict
    facts_after: dict
    keys_by_executor: dict  # before the command
    stops: list  # the executor and key of each shard that stopped

    @property
    def actual_changes(self):
        return changed_facts(self.facts_before, self.facts_after)

    @property
    def planned_changes(self):
        return changed_facts(self.facts_before, self.facts_before | self.plan.effect)

    def check(self):
        self._check_effect()
        self._check_stops()
        if self.dry_run is not None and self.result.status != errors.INTERRUPTED:
            self._check_dry_run()

    def _check_effect(self):
        """Success has the whole effect, a refusal none, and an interruption at most the effect."""
        assert "internal error" not in self.result.err
        if self.result.status == errors.DONE:
            assert self.actual_changes == self.planned_changes, "exit 0 without the planned effect"
        elif self.result.status != errors.INTERRUPTED:
            assert not self.actual_changes, "a refused command changed something"
        elif self.name in WRITES_BY_BATCHED_COMMAND:
            self._check_partial_effect()
        else:
            assert "may have been applied" in self.result.err
            assert self.actual_changes in ({}, self.planned_changes)

    def _check_partial_effect(self):
        report = re.search(r"applied (\d+)(?:.*possibly (\d+))?", self.result.err)
        assert report, "an interrupted command did not report how much it applied"
        applied, possibly_applied = map(int, report.groups(default=0))
        changed_shards = {
            (fact.namespace, fact.name)
            for fact in self.actual_changes
            if fact.subject in {"shard", "pin"}
        }
        if "--replace" not in self.plan.arguments:  # which also removes pins and shards
            assert len(changed_shards) <= applied + possibly_applied
        # Only planned facts changed, apart from the mark of an unfinished restore.
        unplanned = self.actual_changes.keys() - self.plan.effect.keys()
        assert {fact.subject for fact in unplanned} <= {"restore"}

    def _check_stops(self):
        """Every shard that stopped must have a reason in the command or in the cluster state."""
        for executor, key in self.stops:
            shard_count = len(self.keys_by_executor[executor])
            is_required = any(
                facts_require_stop(facts, executor, key, shard_count=shard_count)
                for facts in (self.facts_before, self.facts_after)
            )
            assert is_required or self.plan.may_stop(executor, key), f"{executor} stopped {key}"

    def _check_dry_run(self):
        """The dry run must predict the real run's exit status, warnings and destructive changes."""
        assert self.dry_run.status == self.result.status, "the dry run had another exit code"
        if not self.had_fault:  # a fault may cause other warnings
            assert warnings_and_differences(self.dry_run) == warnings_and_differences(self.result)
        # A restore that stops a shard or overwrites what an operator set must announce that.
        # Removing the mark of an unfinished restore does not count.
        has_overwritten_a_fact = any(
            self.facts_before.get(fact) and fact.subject != "restore"
            for fact in self.actual_changes
        )
        if self.name == "backup restore" and (self.stops or has_overwritten_a_fact):
            is_announced = any(line.startswith("! ") for line in self.dry_run.err.splitlines())
            assert is_announced, "the dry run marked no difference as destructive"
