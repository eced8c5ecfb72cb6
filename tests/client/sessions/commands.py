"""Generates random arguments for each `shardctl` command that changes something.

Each function in `COMMANDS` takes a `Draw`, the source of random choices, and returns a `Plan`: the
arguments and what the command must do. The cluster is modelled as *facts*, a dict from `(namespace,
subject, name)` to a value, such as `("jobs", "park", "a"): True`. An *effect* is the facts that a
command sets, with None for those that it removes.

The subjects are "shard", "park", "pin", "drain", "cordon", "pause", "policy", "pool", "restore" and
"member"; `cluster.py` reads them from the real state. A plan describes success only. The cluster
may refuse the command, and must then change nothing.

A fact's value is True for a shard or park, the hours until the expiry (or "never") for a drain,
cordon or pause, `(executor, hours)` for a pin, the zone for a pool, and the Raft address for a
member. `draw.cluster` is the `SessionCluster` of `cluster.py`. Its `files` holds, for each saved
file, the exported namespace (None for a backup) and the facts at that time.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

SERVED, SPARE = NAMESPACES = ("jobs", "spare")
"""Only the first has executors."""
ZONES = {"e1": "eu", "e2": "eu", "e3": "us"}
"""The zone of each executor."""
# The pool "europe", if it exists, confines the keys with the prefix "eu/" to one zone.
KEYS = ("a", "b", "c", "d", "eu/a", "eu/b")
BACKUPS, EXPORTS = ("monday", "tuesday"), ("shards.csv", "shards.jsonl")
# The values to choose from. Some are invalid or too small, so that the command is refused.
POLICY_VALUES = {
    "lease_ttl_s": (120, 180, -1),
    "max_shards_per_executor": (1, 2, 4, None),
    "max_shards": (5, 100, 200, 300),
}
MISTAKE_RATIO = 0.1
"""Scales how often a name is misspelt (half of it) or a file is of the wrong kind (twice)."""


@dataclass
class Plan:
    """A command line, and its expected effect after exit status 0."""

    arguments: str
    effect: dict = field(default_factory=dict)
    moves: Callable[[str, str], bool] = lambda _executor, _key: False
    """Whether the command may stop this shard on this executor, beyond what `displaces` allows."""
    is_done: Callable[[], bool] = lambda: True
    """Checks results that are not facts."""
    writes: str | None = None
    """The file that it saves."""


class Draw:
    """The random choices of one command.

    Choices depend only on the seed and on `known`, the facts before the command's first attempt, so
    a repeated command gets the same arguments. `facts` are the facts now.
    """

    def __init__(self, seed, cluster, known):
        self.rng, self.cluster, self.known = random.Random(seed), cluster, known
        self.facts = cluster.facts()
        self.has_typo = False
        self.namespace = self.name([SERVED] * 5 + [SPARE])

    def name(self, names, likely=()):
        """Pick a name, preferably a likely one, and sometimes misspell it."""
        name = self.rng.choice(sorted(likely if likely and self.chance(0.8) else names))
        if self.chance(MISTAKE_RATIO / 2):
            self.has_typo = True
            return name + "x"
        return name

    def chance(self, probability=0.5):
        """Return True with this probability."""
        return self.rng.random() < probability

    def names_with(self, subject):
        """Return the names in this namespace that have a fact of this subject, such as "pin"."""
        return [name for *scope, name in self.known if scope == [self.namespace, subject]]

    def key(self, likely="shard"):
        """Pick a shard key, preferably one that has a fact of the subject `likely`."""
        return self.name(KEYS, self.names_with(likely))

    def file(self, usual, other):
        """Pick a file name, sometimes one of the wrong kind."""
        return self.rng.choice(other if self.chance(2 * MISTAKE_RATIO) else usual)

    def expiry(self, option="--expires-in"):
        """Pick an expiry, and return it as a fact's value and as arguments."""
        hours = self.rng.choice(("never", 1, 2))
        return hours, "" if hours == "never" else f"{option} {hours}h"

    def target(self, likely=None):
        """Return an executor, host or zone as a fact's name and as arguments."""
        targets = [f"executor/{name}" for name in ZONES] + ["host/host-e1", "zone/eu", "zone/us"]
        target = self.name(targets, self.names_with(likely))
        return target, "--{} {}".format(*target.split("/"))

    def effect_of_setting(self, subject, name, value):
        """Return the effect that sets one fact in this namespace."""
        return {(self.namespace, subject, name): value}


def drain_or_cordon(draw, subject):
    (target, arguments), (hours, expiry) = draw.target(), draw.expiry()
    return Plan(f"{arguments} {expiry} --reason r", draw.effect_of_setting(subject, target, hours))


def undrain_or_uncordon(draw, subject):
    target, arguments = draw.target(subject)
    return Plan(arguments, draw.effect_of_setting(subject, target, None))


def evict(draw):
    name, incarnations = draw.name(ZONES), draw.cluster.incarnations
    before = incarnations().get(name)
    return Plan(
        f"{name} --reason r",
        moves=lambda executor, _: executor == name,
        is_done=lambda: incarnations()[name] != before,
    )


def move(draw):
    key, target = draw.key(), draw.name(ZONES)
    return Plan(
        f"{key} --to {target}",
        moves=lambda _, moved: moved == key,
        is_done=lambda: (target, "start", key) in draw.cluster.callbacks.calls,
    )


def pin(draw):
    key, target, (hours, expiry) = draw.key(), draw.name(ZONES), draw.expiry()
    return Plan(
        f"{key} --to {target} {expiry}", draw.effect_of_setting("pin", key, (target, hours))
    )


def park(draw):
    key = draw.key()
    return Plan(f"{key} --reason r", draw.effect_of_setting("park", key, value=True))


def unpark_or_unpin(draw, subject):
    key = draw.key(subject)
    return Plan(key, draw.effect_of_setting(subject, key, None))


def declare(draw):
    keys = draw.rng.sample(KEYS, 4)
    return Plan(" ".join(keys), {(draw.namespace, "shard", key): True for key in keys})


def delete_shard(draw):
    key = draw.key()
    effect = {(draw.namespace, subject, key): None for subject in ("shard", "pin", "park")}
    return Plan(f"{key} --yes", effect)


def save(draw):
    file = draw.file(BACKUPS, EXPORTS)
    return Plan(file, writes=file)


def export(draw):
    file = draw.file(EXPORTS, BACKUPS)
    return Plan(file, writes=file)


def import_(draw):
    """Import an old export, or a file that pins many shards to one executor."""
    if draw.chance(0.4):
        file, keys, target = "pins.csv", draw.rng.sample(KEYS, 5), draw.rng.choice([*ZONES])
        draw.cluster.write(file, "key,pinned_to\n" + "".join(f"{key},{target}\n" for key in keys))
        # `saved` holds the file's facts by subject and name, without a namespace.
        saved = {("shard", key): True for key in keys}
        saved |= {("pin", key): (target, "never") for key in keys}
    else:
        file = draw.file(EXPORTS, BACKUPS)
        source, facts = draw.cluster.files.get(file, (None, {}))
        saved = {fact[1:]: value for fact, value in facts.items() if fact[0] == source}
    # An import creates shards, replaces their pins and adds parks. It never unparks.
    effect = {}
    for key in (name for subject, name in saved if subject == "shard"):
        effect |= draw.effect_of_setting("shard", key, value=True)
        effect |= draw.effect_of_setting("pin", key, saved.get(("pin", key)))
        effect |= draw.effect_of_setting("park", key, value=True) if ("park", key) in saved else {}
    return Plan(file, effect)


def restore(draw, file=None, *, replace=None):
    """Restore a backup, which brings back the facts from when the file was saved.

    Policies and pools are always replaced. Other newer facts remain unless `--replace` is given,
    and the shards of the namespace with executors remain even then.
    """
    file = file or draw.file(BACKUPS, EXPORTS)
    replace = draw.chance() if replace is None else replace
    _, facts = draw.cluster.files.get(file, (None, {}))
    # A backup has no members (their namespace is "") and no mark of an unfinished restore.
    saved = {
        (namespace, subject, name): value
        for (namespace, subject, name), value in facts.items()
        if namespace and subject != "restore"
    }
    namespaces, effect = {namespace for namespace, *_ in saved}, {}
    for fact, value in draw.facts.items():
        namespace, subject, _ = fact
        is_kept = (namespace, subject) == (SERVED, "shard") or not replace
        if namespace in namespaces and (subject in {"policy", "pool", "restore"} or not is_kept):
            effect[fact] = None
        elif subject in {"drain", "cordon", "pause"}:
            saved.pop(fact, value)  # a newer action keeps its expiry
    return Plan(f"{file} {'--replace' if replace else ''}", effect | saved)


def abandon_restore(draw):
    return Plan("--yes", draw.effect_of_setting("restore", "unfinished", None))


def policy_change(draw):
    """Pick a policy field and a value, and return both and their `--set` option."""
    name = draw.rng.choice([*POLICY_VALUES])
    value = draw.rng.choice(POLICY_VALUES[name])
    return name, value, f"--set {name}={'null' if value is None else value}"


def create_namespace(draw):
    name, (setting, value, option) = draw.rng.choice(NAMESPACES), policy_change(draw)
    effect = {(name, "policy", key): default for key, default in draw.cluster.DEFAULTS.items()}
    effect[name, "policy", setting] = value
    # Creating a namespace that exists changes nothing.
    # Every namespace has this policy fact, so it shows whether the namespace exists.
    exists = (name, "policy", "max_shards") in draw.facts
    return Plan(f"{name} {option}", {} if exists else effect)


def update_namespace(draw):
    setting, value, option = policy_change(draw)
    return Plan(f"{draw.namespace} {option}", draw.effect_of_setting("policy", setting, value))


def delete_namespace(draw):
    name = draw.name(NAMESPACES, [SPARE])
    return Plan(f"{name} --yes", {fact: None for fact in draw.facts if fact[0] == name})


def set_pool(draw):
    zone = draw.name(["eu", "us"])
    return Plan(
        f"europe --prefix eu/ --zone {zone}", draw.effect_of_setting("pool", "europe", zone)
    )


def delete_pool(draw):
    name = draw.name(["europe"])
    return Plan(name, draw.effect_of_setting("pool", name, None))


def pause(draw):
    hours, expiry = draw.expiry("--for")
    return Plan(f"--reason r {expiry}", draw.effect_of_setting("pause", "balancer", hours))


def undo(draw):
    """Undo one of the latest actions, by the effect that was recorded when it was taken."""
    inverses = draw.cluster.inverses[draw.namespace]
    # Without a recorded action, use event 1 and expect no effect.
    event = draw.rng.choice([*inverses][-3:] or [1])
    effect, moves = inverses.get(event, ({}, Plan.moves))
    return Plan(str(event), effect, moves)


def raise_epoch_floor(draw):
    # A floor that is already exceeded, a higher one, or an absurdly high one.
    floor = draw.cluster.state.next_epoch + draw.rng.choice((-1, 1000, 2**62))
    return Plan(str(floor), is_done=lambda: all(epoch > floor for epoch in draw.cluster.epochs()))


def transfer_leader(draw):
    target = draw.name(draw.cluster.raft)
    return Plan(f"--to {target}", is_done=lambda: draw.cluster.leader.settings.node.name == target)


def add_or_move_member(draw):
    """Add or move a member: n4 never starts, and the others are running."""
    cluster, node = draw.cluster, draw.name(draw.cluster.raft, ["n4"])
    # One time in five, pick the address of n2, which is in use.
    raft = draw.rng.choice([*cluster.free_addresses, *cluster.free_addresses, cluster.raft["n2"]])
    arguments = f"{node} --api https://{cluster.free_addresses[0]} --raft {raft}"
    return Plan(arguments, {("", "member", node): raft})


def add_member(draw):
    plan = add_or_move_member(draw)
    draw.has_typo = False  # any new name is valid
    return plan


def remove_member(draw):
    node = draw.name(draw.cluster.raft, ["n4"])
    return Plan(node, {("", "member", node): None})


COMMANDS = {
    "backup abandon": abandon_restore,
    "backup restore": restore,
    "backup save": save,
    "balance now": lambda _: Plan(""),
    "balance pause": pause,
    "balance resume": lambda draw: Plan("", draw.effect_of_setting("pause", "balancer", None)),
    "cluster add-member": add_member,
    "cluster move-member": add_or_move_member,
    "cluster raise-epoch-floor": raise_epoch_floor,
    "cluster remove-member": remove_member,
    "cluster transfer-leader": transfer_leader,
    "events undo": undo,
    "executor cordon": partial(drain_or_cordon, subject="cordon"),
    "executor drain": partial(drain_or_cordon, subject="drain"),
    "executor evict": evict,
    "executor uncordon": partial(undrain_or_uncordon, subject="cordon"),
    "executor undrain": partial(undrain_or_uncordon, subject="drain"),
    "mass-failure proceed": lambda _: Plan("--reason r --yes"),
    "namespace create": create_namespace,
    "namespace delete": delete_namespace,
    "namespace update": update_namespace,
    "pool delete": delete_pool,
    "pool set": set_pool,
    "shard declare": declare,
    "shard delete": delete_shard,
    "shard drain": park,
    "shard export": export,
    "shard import": import_,
    "shard move": move,
    "shard pin": pin,
    "shard undrain": partial(unpark_or_unpin, subject="park"),
    "shard unpin": partial(unpark_or_unpin, subject="pin"),
}


def displaces(facts, executor, key, count):
    """Whether the cluster's state requires an executor with `count` shards to stop this one."""

    def fact(subject, name, default=None):
        return facts.get((SERVED, subject, name), default)

    targets = (f"executor/{executor}", f"host/host-{executor}", f"zone/{ZONES[executor]}")
    pool_zone = fact("pool", "europe")
    # It is deleted, parked or pinned elsewhere; its executor is drained; it is on the wrong side of
    # the pool; or its executor is above the ceiling.
    return bool(
        not fact("shard", key)
        or fact("park", key)
        or fact("pin", key, (executor,))[0] != executor
        or any(fact("drain", target) for target in targets)
        or (pool_zone and key.startswith("eu/") != (ZONES[executor] == pool_zone))
        or count > fact("policy", "max_shards_per_executor", count)
    )
