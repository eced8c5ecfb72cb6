"""Makes the random choices for the arguments of one `shardctl` command, with occasional mistakes.

`test_sessions.py` runs random sequences of commands against a real cluster, and `commands.py`
builds each command from a `Draw`. A *fact* is one thing that an operator has set. It has a
namespace, a *subject* such as "pin" or "drain", and the name of what it applies to.
"""

import random
from typing import NamedTuple

from tests.client.sessions.model import (
    KEYS,
    SERVED_NAMESPACE,
    SPARE_NAMESPACE,
    ZONE_BY_EXECUTOR,
    Fact,
)

TYPO_PROBABILITY = 0.05
WRONG_FILE_PROBABILITY = 0.2


class Choice(NamedTuple):
    value: object  # as a fact has it
    option: str  # as the command line has it


class Draw:
    """The random choices of one command.

    Choices depend only on the seed and on `initial_facts`, those before the command's first
    attempt, so a repeated command gets the same arguments.
    """

    def __init__(self, seed, cluster, initial_facts):
        self.rng = random.Random(seed)
        self.cluster = cluster
        self.current_facts = cluster.read_facts()
        """The facts now, from which a command's expected effect is computed."""
        self._initial_facts = initial_facts
        self.has_typo = False
        """Whether any name that was picked is misspelt."""
        # Most commands go to the served namespace, which is the only one with executors.
        self.namespace = self.pick_name([SERVED_NAMESPACE] * 5 + [SPARE_NAMESPACE])

    def chance(self, probability):
        """Return True with this probability."""
        return self.rng.random() < probability

    def pick_name(self, names, *, likely=()):
        """Pick a name, usually a likely one if there is any, and sometimes misspell it."""
        candidates = likely if likely and self.chance(0.8) else names
        name = self.rng.choice(sorted(candidates))
        if self.chance(TYPO_PROBABILITY):
            self.has_typo = True
            return name + "x"
        return name

    def pick_key(self, *, likely_subject="shard"):
        """Pick a shard key, usually one that has a fact of this subject."""
        return self.pick_name(KEYS, likely=self._names_with_fact(likely_subject))

    def pick_target(self, *, likely_subject=None) -> Choice:
        """Pick an executor, host or zone, usually one that has a fact of this subject."""
        targets = [f"executor/{name}" for name in ZONE_BY_EXECUTOR]
        targets += ["host/host-e1", "zone/eu", "zone/us"]
        target = self.pick_name(targets, likely=self._names_with_fact(likely_subject))
        kind, name = target.split("/")
        return Choice(target, f"--{kind} {name}")

    def pick_file(self, *, right_kind, wrong_kind):
        """Pick a file name, sometimes of the wrong kind, such as a shard export for a backup."""
        return self.rng.choice(wrong_kind if self.chance(WRONG_FILE_PROBABILITY) else right_kind)

    def pick_expiry(self, flag="--expires-in") -> Choice:
        """Pick the hours until an action expires. Without the option, it never does."""
        hours = self.rng.choice(("never", 1, 2))
        return Choice(hours, "" if hours == "never" else f"{flag} {hours}h")

    def fact(self, subject, name) -> Fact:
        """Return a fact of the command's namespace."""
        return Fact(self.namespace, subject, name)

    def _names_with_fact(self, subject):
        return [
            fact.name
            for fact in self._initial_facts
            if fact.namespace == self.namespace and fact.subject == subject
        ]
