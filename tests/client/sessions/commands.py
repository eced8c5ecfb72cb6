"""Generates random arguments for each `shardctl` command that changes something.

`session.py` runs these commands against a real cluster, and checks that each did what was planned.
Each function in `COMMANDS` takes a `Draw`, the source of random choices, and returns a `Plan`: the
arguments, and the command's *effect*. The cluster is modelled as a dict of *facts*, such as
`Fact("jobs", "park", "a"): True`. An effect is the facts that a command sets, with None for those
that it removes.

A plan describes success only. The cluster may refuse the command, and must then change nothing.

A plan's `may_stop` allows shard stops that no fact explains, and its `is_done` checks a result that
is not a fact. `draw.pick_*` sometimes makes a mistake on purpose: a misspelt name, which sets
`has_typo`, or a file of the wrong kind. It prefers the `likely` names, or those that have a fact of
the `likely_subject`. A picked target or expiry has a `value` for facts and an `option` for the
command line.

A *backup* is a file with the facts of all namespaces, and a *restore* applies it. An interrupted
restore leaves a mark, which holds back the namespace's shards until it is repeated or abandoned. An
*export* is a file with one namespace's shards, and an *import* applies it. `cluster.saved_files`
has the facts from when each file was written.
"""

from functools import partial
from pathlib import Path

from coordinator.core.model.policy import Policy
from tests.client.sessions.draw import Draw
from tests.client.sessions.model import (
    BACKUP_FILES,
    EXPORT_FILES,
    KEYS,
    NAMESPACES,
    NO_NAMESPACE,
    POLICY_VALUES,
    SERVED_NAMESPACE,
    SPARE_NAMESPACE,
    ZONE_BY_EXECUTOR,
    Fact,
    Pin,
    Plan,
)


def drain_or_cordon(draw: Draw, subject):
    target, expiry = draw.pick_target(), draw.pick_expiry()
    effect = {draw.fact(subject, target.value): expiry.value}
    return Plan(f"{target.option} {expiry.option} --reason r", effect)


def undrain_or_uncordon(draw: Draw, subject):
    target = draw.pick_target(likely_subject=subject)
    return Plan(target.option, {draw.fact(subject, target.value): None})


def evict(draw: Draw):
    name = draw.pick_name(ZONE_BY_EXECUTOR)
    old_incarnation = draw.cluster.incarnations().get(name)
    return Plan(
        f"{name} --reason r",
        may_stop=lambda executor, _key: executor == name,
        is_done=lambda: draw.cluster.incarnations()[name] != old_incarnation,
    )


def move(draw: Draw):
    key, target = draw.pick_key(), draw.pick_name(ZONE_BY_EXECUTOR)
    return Plan(
        f"{key} --to {target}",
        may_stop=lambda _executor, stopped_key: stopped_key == key,
        is_done=lambda: (target, "start", key) in draw.cluster.callbacks.calls,
    )


def pin(draw: Draw):
    key, executor, expiry = draw.pick_key(), draw.pick_name(ZONE_BY_EXECUTOR), draw.pick_expiry()
    effect = {draw.fact("pin", key): Pin(executor, hours_left=expiry.value)}
    return Plan(f"{key} --to {executor} {expiry.option}", effect)


def park(draw: Draw):
    key = draw.pick_key()
    return Plan(f"{key} --reason r", {draw.fact("park", key): True})


def unpark_or_unpin(draw: Draw, subject):
    key = draw.pick_key(likely_subject=subject)
    return Plan(key, {draw.fact(subject, key): None})


def declare(draw: Draw):
    """Declaring a shard creates it without a lookup."""
    keys = draw.rng.sample(KEYS, 4)
    return Plan(" ".join(keys), {draw.fact("shard", key): True for key in keys})


def delete_shard(draw: Draw):
    key = draw.pick_key()
    effect = {draw.fact(subject, key): None for subject in ("shard", "pin", "park")}
    return Plan(f"{key} --yes", effect)


def save(draw: Draw):
    file = draw.pick_file(right_kind=BACKUP_FILES, wrong_kind=EXPORT_FILES)
    return Plan(file, saves_file=file)


def export(draw: Draw):
    file = draw.pick_file(right_kind=EXPORT_FILES, wrong_kind=BACKUP_FILES)
    return Plan(file, saves_file=file)


def import_shards(draw: Draw):
    """An import creates shards, replaces their pins and adds parks. It never unparks."""
    return import_new_pins(draw) if draw.chance(0.4) else import_saved_file(draw)


def imported_pin(draw: Draw, key, pin):
    """A row without an expiry keeps that of the present pin."""
    present = draw.cluster.read_facts().get(draw.fact("pin", key))
    if pin and present and pin.hours_left == "never":
        return Pin(pin.executor, present.hours_left)
    return pin


def import_new_pins(draw: Draw):
    keys, executor = draw.rng.sample(KEYS, 5), draw.rng.choice([*ZONE_BY_EXECUTOR])
    Path("pins.csv").write_text("key,pinned_to\n" + "".join(f"{key},{executor}\n" for key in keys))
    effect = {draw.fact("shard", key): True for key in keys}
    effect |= {
        draw.fact("pin", key): imported_pin(draw, key, Pin(executor, "never")) for key in keys
    }
    return Plan("pins.csv", effect)


def import_saved_file(draw: Draw):
    file = draw.pick_file(right_kind=EXPORT_FILES, wrong_kind=BACKUP_FILES)
    source_namespace, saved = draw.cluster.saved_files[file]
    effect = {}
    for namespace, subject, key in saved:
        if namespace == source_namespace and subject in {"shard", "park"}:
            effect[draw.fact(subject, key)] = True
            # The shard gets its saved pin, or loses its pin if it had none.
            effect[draw.fact("pin", key)] = imported_pin(
                draw, key, saved.get(Fact(namespace, "pin", key))
            )
    return Plan(file, effect)


def restore(draw: Draw):
    file = draw.pick_file(right_kind=BACKUP_FILES, wrong_kind=EXPORT_FILES)
    return plan_restore(draw.cluster, file, replace=draw.chance(0.5))


def plan_restore(cluster, file, *, replace):
    """A restore brings back the facts from when the file was saved, and removes some newer ones."""
    # A backup has neither members nor the mark of an unfinished restore.
    effect = {
        fact: value
        for fact, value in cluster.saved_files[file].facts.items()
        if fact.subject not in {"member", "restore"}
    }
    saved_namespaces = {fact.namespace for fact in effect}
    for fact in cluster.read_facts():
        if fact.namespace in saved_namespaces and is_cleared_by_restore(fact, replace=replace):
            effect.setdefault(fact, None)
        elif fact.subject in {"drain", "cordon", "pause"}:
            # This action is in force and stays so, with its current expiry, not the saved one.
            effect.pop(fact, None)
    return Plan(f"{file} --yes --replace" if replace else f"{file} --yes", effect)


def is_cleared_by_restore(fact: Fact, *, replace):
    """Whether a restore removes this fact if the backup lacks it.

    `--replace` removes operator actions too, and the shards of a namespace without executors.
    """
    if fact.subject in {"policy", "pool", "restore"}:
        return True
    has_executors = fact.namespace == SERVED_NAMESPACE
    return replace and not (fact.subject == "shard" and has_executors)


def abandon_restore(draw: Draw):
    return Plan("--yes", {draw.fact("restore", "unfinished"): None})


def pick_policy_change(draw: Draw):
    """Pick a policy field and a value, and return both and their `--set` option."""
    name = draw.rng.choice([*POLICY_VALUES])
    value = draw.rng.choice(POLICY_VALUES[name])
    return name, value, f"--set {name}={'null' if value is None else value}"


def create_namespace(draw: Draw):
    name = draw.rng.choice(NAMESPACES)
    setting, value, option = pick_policy_change(draw)
    effect = {Fact(name, "policy", field): getattr(Policy(), field) for field in POLICY_VALUES}
    effect[Fact(name, "policy", setting)] = value
    # Creating a namespace that exists changes nothing.
    exists = any(fact.namespace == name for fact in draw.current_facts)
    return Plan(f"{name} {option}", {} if exists else effect)


def update_namespace(draw: Draw):
    setting, value, option = pick_policy_change(draw)
    return Plan(f"{draw.namespace} {option}", {draw.fact("policy", setting): value})


def delete_namespace(draw: Draw):
    name = draw.pick_name(NAMESPACES, likely=[SPARE_NAMESPACE])
    return Plan(
        f"{name} --yes", {fact: None for fact in draw.current_facts if fact.namespace == name}
    )


def set_pool(draw: Draw):
    zone = draw.pick_name(["eu", "us"])
    return Plan(f"europe --prefix eu/ --zone {zone}", {draw.fact("pool", "europe"): zone})


def delete_pool(draw: Draw):
    name = draw.pick_name(["europe"])
    return Plan(name, {draw.fact("pool", name): None})


def pause(draw: Draw):
    expiry = draw.pick_expiry("--for")
    return Plan(f"--reason r {expiry.option}", {draw.fact("pause", "balancer"): expiry.value})


def undo(draw: Draw):
    """Undo one of the latest three actions. Its plan was recorded when the action was taken."""
    latest_plans = draw.cluster.undo_plans[draw.namespace][-3:]
    return draw.rng.choice(latest_plans or [Plan("1")])  # with none, undo event 1 to no effect


def raise_epoch_floor(draw: Draw):
    """The command makes all epochs higher than the given number, the floor."""
    # A floor that is already exceeded, a higher one, or an absurdly high one.
    floor = draw.cluster.state.next_epoch + draw.rng.choice((-1, 1000, 2**62))
    return Plan(str(floor), is_done=lambda: all(epoch > floor for epoch in draw.cluster.epochs()))


def transfer_leader(draw: Draw):
    target = draw.pick_name(draw.cluster.raft_addresses)
    return Plan(f"--to {target}", is_done=lambda: draw.cluster.leader.settings.node.name == target)


def add_or_move_member(draw: Draw):
    """Add or move a member: n4 never starts, and the others are running."""
    cluster = draw.cluster
    node = draw.pick_name(cluster.raft_addresses, likely=["n4"])
    # One time in five, pick the address of n2, which is in use.
    raft = draw.rng.choice(
        [*cluster.unused_addresses, *cluster.unused_addresses, cluster.raft_addresses["n2"]]
    )
    arguments = f"{node} --api https://{cluster.unused_addresses[0]} --raft {raft}"
    return Plan(arguments, {Fact(NO_NAMESPACE, "member", node): raft})


def add_member(draw: Draw):
    plan = add_or_move_member(draw)
    draw.has_typo = False  # a misspelt name is a valid name for a new member
    return plan


def remove_member(draw: Draw):
    node = draw.pick_name(draw.cluster.raft_addresses, likely=["n4"])
    return Plan(node, {Fact(NO_NAMESPACE, "member", node): None})


COMMANDS = {
    "backup abandon": abandon_restore,
    "backup restore": restore,
    "backup save": save,
    "balance now": lambda _: Plan(""),
    "balance pause": pause,
    "balance resume": lambda draw: Plan("", {draw.fact("pause", "balancer"): None}),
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
    "shard import": import_shards,
    "shard move": move,
    "shard pin": pin,
    "shard undrain": partial(unpark_or_unpin, subject="park"),
    "shard unpin": partial(unpark_or_unpin, subject="pin"),
}
