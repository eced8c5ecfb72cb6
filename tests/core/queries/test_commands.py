"""The commands in a hold's remedy name what the hold is about, in a form that a shell passes on."""

import subprocess

import pytest

from coordinator.core.queries.commands import fill_commands
from coordinator.core.queries.holds import remedy
from tests.core import command_builders as cmd
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.drains.worlds import begin_drain, drainable_world
from tests.core.queries.findings import holds_by_name, send_heartbeat


def advice(world, name):
    world.run_until(lambda w: name in holds_by_name(w), within_s=200)
    hold = holds_by_name(world)[name]
    return remedy("jobs", hold.reason, hold.names)


@pytest.mark.parametrize(
    "key", ["acme", "a  b ", "it's", "`id`", "`", "$HOME", "{ctl}", "\\1", "JOB", "--to", "*"]
)
def test_a_shell_passes_any_key_on_as_one_argument(key):
    text = fill_commands("Run `shardctl run JOB KEY --to e1`.", {"KEY": key, "JOB": "sync"})
    _, command, _ = text.split("`")
    script = f"shardctl() {{ printf '%s\\n' \"$@\"; }}; {command}"
    words = subprocess.check_output(["/bin/sh", "-c", script], text=True).splitlines()
    names, options = ["sync", key], ["--to", "e1"]
    assert words[1:] == ([*options, "--", *names] if key[0] == "-" else [*names, *options])


def test_only_known_placeholders_in_commands_are_replaced():
    text = "KEY, `KEY` and `shardctl shard move KEY --to EXECUTOR`"
    assert fill_commands(text, {"KEY": "ID"}) == text.replace("move KEY", "move 'ID'")


def test_long_work_names_its_shard():
    world = drainable_world()
    key = world.keys_owned_by("e1")[1]
    send_heartbeat(world, "e1", job_ages={key: 1800.0})
    assert f"shard show {key}`" in advice(world, "long_job/long_job")


def test_a_shard_without_an_owner_is_named():
    world = World(executors=1, shards=1).run_until_settled()
    world.crash("e1")
    assert "shard show 0`" in advice(world, "unassigned/unassigned")


def test_a_broken_shard_is_named():
    world = World()
    for executor in world.executors.values():
        executor.fails_to_start = {"7"}
    assert "shard undrain 7`" in advice(world, "parked/poison")


def test_a_blocked_drain_is_named():
    world = drainable_world()
    world.apply_command(cmd.pin(world.keys_owned_by("e1")[0], "e1"))
    (drain,) = begin_drain(world).namespace.drains.values()
    assert f"drain show {drain.id}`" in advice(world, "drain_blocked/drain_blocked")


def test_the_heaviest_pinned_shard_is_named():
    world = World(policy=fast_balancing_policy(), load_of=lambda key: 2.0 if key == "5" else 1.0)
    for executor in world.executors.values():
        executor.capacity = 20.0
    for key in world.run_until_settled().namespace.shards:
        world.apply_command(cmd.pin(key, "e1"))
    assert "shard unpin 5`" in advice(world, "blocked/pinned")
