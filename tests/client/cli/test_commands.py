"""The output and exit codes of `shardctl`'s everyday commands.

The `shardctl` fixture runs the command against a real node, in a namespace of the test's own.
`callback_log.new_executor` is a real executor on the host `host-NAME`. Where a healthy node would
not give the response that a test needs, `scripted_server` returns it.

A result has the exit code (`status`), stdout (`out`, also as `lines` and `json`) and stderr
(`err`). `FakeTerminal(text)` is a terminal on which the user types `text`. `events list --orders`
lists only operator actions, and `shard drain` parks a shard. The namespace has balancing off.
"""

import asyncio
import io
import json
import signal
import sys

import pytest

from shard_coordinator import errors
from shard_coordinator.cli import errors as cli_errors
from tests.client.cli_run import FakeTerminal, run_shardctl
from tests.client.scripted import ok, problem, scripted_server
from tests.ports import free_port
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_namespace_is_created_listed_updated_shown_and_deleted(shardctl):
    result = await shardctl("namespace", "create", "grid", "--shard-count", "8", "-o", "json")
    assert result.status == 0
    assert (result.json["kind"], result.json["shard_count"]) == ("fixed", 8)
    assert "grid is set up" in result.err
    listed = await shardctl("namespace", "list")
    assert listed.lines[0].split() == ["NAMESPACE", "KIND", "SHARDS", "EXECUTORS", "BALANCER"]
    assert ["grid", "fixed", "8", "0", "on"] in [line.split() for line in listed.lines]
    assert "grid" in (await shardctl("namespace", "list", "-o", "name")).lines
    changed = await shardctl(
        *("namespace", "update", "grid", "--set", "balancer.mode=off", "--set", "lease_ttl_s=5"),
        *("--reason", "a quiet night"),
    )
    assert (changed.status, changed.out) == (0, "")
    output = await shardctl("-n", "grid", "events", "list", "-n", "grid", "--orders", "-o", "jsonl")
    assert json.loads(output.lines[-1])["reason"] == "a quiet night"
    outcome = await shardctl("namespace", "show", "grid")
    assert ["policy.balancer.mode", "off"] in [line.split() for line in outcome.lines]
    assert ["policy.lease_ttl_s", "5"] in [line.split() for line in outcome.lines]
    assert (await shardctl("namespace", "delete", "grid", "--yes")).status == 0
    assert (await shardctl("namespace", "show", "grid")).status == cli_errors.NOT_FOUND


async def test_delete_requires_yes_without_a_terminal(shardctl, namespace, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO(""))
    result = await shardctl("namespace", "delete", namespace)
    assert result.status == cli_errors.USAGE
    assert "--yes" in result.err
    assert (await shardctl("namespace", "show", namespace)).status == 0


async def test_a_deletion_is_confirmed_by_typing_the_name(shardctl, monkeypatch):
    await shardctl("namespace", "create", "grid", "--shard-count", "8")
    monkeypatch.setattr("sys.stdin", FakeTerminal("gird\n"))
    assert (await shardctl("namespace", "delete", "grid")).status == cli_errors.USAGE
    assert (await shardctl("namespace", "show", "grid")).status == 0
    monkeypatch.setattr("sys.stdin", FakeTerminal("grid\n"))
    assert (await shardctl("namespace", "delete", "grid")).status == 0


async def test_a_dry_run_changes_nothing(shardctl):
    preview = await shardctl("namespace", "create", "grid", "--shard-count", "8", "--dry-run")
    assert (preview.status, preview.out) == (0, "")
    assert "would create" in preview.err
    as_json = await shardctl("namespace", "create", "grid", "--dry-run", "-o", "json")
    assert as_json.json["dry_run"] is True
    assert (await shardctl("namespace", "show", "grid")).status == cli_errors.NOT_FOUND


async def test_a_policy_that_has_changed_meanwhile_is_a_conflict(shardctl, namespace):
    # `--if-version` applies the change only if the policy is at that version, which it is not.
    change = ("namespace", "update", namespace, "--set", "lease_ttl_s=5", "--if-version", "99")
    assert (await shardctl(*change)).status == cli_errors.CONFLICT


async def test_executors_are_listed_and_shown(shardctl, callback_log, cluster, namespace):
    async with callback_log.new_executor(
        cluster.endpoints, namespace, "e1", version="7"
    ) as executor:
        rows = [line.split() for line in (await shardctl("executor", "list")).lines]
        assert rows[0][:5] == ["EXECUTOR", "STATUS", "HOST", "ADDRESS", "SHARDS"]
        assert rows[1][:5] == ["e1", "active", "host-e1", "e1:80", "0"]
        assert (await shardctl("executor", "list", "--no-header")).lines[0].startswith("e1")
        wide = await shardctl("executor", "list", "-o", "wide")
        assert executor.incarnation in wide.out
        as_lines = await shardctl("executor", "list", "-o", "jsonl")
        assert [json.loads(line)["version"] for line in as_lines.lines] == ["7"]
        assert (await shardctl("executor", "list", "--host", "other")).out == ""
        for arguments in (("e1",), ("--executor", "e1")):
            result = await shardctl("executor", "show", *arguments, "-o", "json")
            assert result.json["executor"] == "e1"


async def test_a_host_is_drained_and_followed_to_the_end(
    shardctl, callback_log, cluster, namespace, operator
):
    await operator.declare_shards(namespace, ["a", "b"])
    first = callback_log.new_executor(cluster.endpoints, namespace, "e1")
    async with first, callback_log.new_executor(cluster.endpoints, namespace, "e2") as second:
        await until(lambda: len(first.running()) + len(second.running()) == 2)
        drained = await shardctl(
            "executor",
            "drain",
            "--hostname",
            "host-e1",
            "--reason",
            "kernel",
            "--wait",
            "-o",
            "name",
        )
        assert drained.status == 0
        assert "drained" in drained.err
        (drain_id,) = drained.lines
        assert not first.running()
        listed = await shardctl("drain", "list")
        assert listed.lines[1].split()[:3] == [drain_id, "host/host-e1", "drained"]
        assert "kernel" in (await shardctl("drain", "show", drain_id)).out
        assert (await shardctl("drain", "wait", drain_id)).status == 0
        assert (await shardctl("executor", "undrain", "--hostname", "host-e1")).status == 0
        assert (await shardctl("drain", "show", drain_id)).status == cli_errors.NOT_FOUND


async def test_waiting_for_a_drain_that_cannot_end_times_out(
    shardctl, callback_log, cluster, namespace, operator
):
    await operator.declare_shards(namespace, ["a"])
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        late = await shardctl(
            *("executor", "drain", "e1", "--reason", "x", "--force", "--yes"),
            *("--wait", "--timeout", "0.6"),
        )
    assert late.status == cli_errors.WAIT_TIMED_OUT
    # e1 is the only executor, so its shard has nowhere to go. The drain outlasts the command.
    assert "blocked (no_target)" in late.err
    assert "continues" in late.err


async def test_an_interrupted_wait_reports_that_the_drain_continues(
    callback_log, cluster, namespace, operator
):
    await operator.declare_shards(namespace, ["a"])
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        arguments = ("executor", "drain", "e1", "--reason", "x", "--wait", "--force", "--yes")
        process = await asyncio.create_subprocess_exec(
            *(
                sys.executable,
                "-m",
                "shard_coordinator.cli.main",
                "--endpoints",
                cluster.endpoints[0],
            ),
            *("-n", namespace, *arguments),
            stderr=asyncio.subprocess.PIPE,
        )
        output = await process.stderr.readuntil(b"blocked")
        process.send_signal(signal.SIGINT)
        output += await process.stderr.read()
        assert await process.wait() == cli_errors.INTERRUPTED
        assert b"continues" in output
        assert b"Traceback" not in output
        assert [drain.state for drain in await operator.drains(namespace)] == ["blocked"]


async def test_a_terminal_shows_a_drain_progress_bar(
    shardctl, callback_log, cluster, namespace, monkeypatch
):
    monkeypatch.setattr("tests.client.cli_run.OutputStream", FakeTerminal)
    await shardctl("shard", "declare", "a")
    first = callback_log.new_executor(cluster.endpoints, namespace, "e1")
    async with first, callback_log.new_executor(cluster.endpoints, namespace, "e2"):
        await until(first.running)
        drained = await shardctl("executor", "drain", "e1", "--reason", "x", "--wait")
        assert drained.status == 0
        assert "1/1 moved" in drained.err
        assert drained.out == ""


async def test_executors_are_cordoned_uncordoned_and_evicted(
    shardctl, callback_log, cluster, namespace
):
    async def run_executor():
        async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as executor:
            for verb, status in (("cordon", "cordoned"), ("uncordon", "active")):
                changed = await shardctl("executor", verb, "e1", "-o", "json")
                assert changed.json["status"] == status
                await until(lambda status=status: executor.status == status)
            hosts = await shardctl("executor", "cordon", "--hostname", "host-e1", "-o", "name")
            assert hosts.lines == ["host-e1"]
            evicted = await shardctl(
                *("executor", "evict", "e1", "--reason", "sick", "--force", "--yes")
            )
            assert evicted.status == 0
            assert "warning: its shards were reassigned" in evicted.err
            await asyncio.sleep(10)  # the eviction interrupts this

    with pytest.raises(errors.IncarnationClosed):
        await run_executor()


async def test_drain_requires_one_target_and_a_reason(shardctl):
    for arguments in ((), ("e1", "--hostname", "h"), ("e1", "--executor", "e2")):
        result = await shardctl("executor", "drain", *arguments, "--reason", "x")
        assert result.status == cli_errors.USAGE
        assert "specify exactly one executor" in result.err
    assert (await shardctl("executor", "drain", "e1")).status == cli_errors.USAGE


async def test_executor_list_reports_restarting_executors(
    shardctl, callback_log, cluster, namespace, operator
):
    await operator.declare_shards(namespace, ["a", "b"])
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(lambda: len(executor.running()) == 2)
        await executor.leave(back_within_s=20.0)
        listed = await shardctl("executor", "list")
        output = "no executors\ne1 is restarting: 2 shards are reserved for 20 s\n"
        assert (listed.status, listed.out, listed.err) == (0, "", output)
        assert "reserved" in (await shardctl("shard", "show", "a")).out


async def test_shards_are_declared_listed_moved_pinned_and_parked(
    shardctl, callback_log, cluster, namespace
):
    assert (await shardctl("shard", "declare", "a", "b/ü", "-o", "json")).json["created"] == 2
    first = callback_log.new_executor(cluster.endpoints, namespace, "e1")
    async with first, callback_log.new_executor(cluster.endpoints, namespace, "e2") as second:
        await until(lambda: len(first.running()) + len(second.running()) == 2)
        assert (await shardctl("shard", "list", "-o", "name")).lines == ["a", "b/ü"]
        assert (await shardctl("shard", "list", "--limit", "1", "-o", "name")).lines == ["a"]
        for arguments in (
            ("move", "a", "--to", "e2"),
            ("pin", "--shard-key", "a", "--executor", "e2"),
        ):
            assert (await shardctl("shard", *arguments, "--reason", "x")).status == 0
            await until(lambda: "a" in second.running())
        for verb in ("show", "inspect"):
            result = await shardctl("shard", verb, "--shard-key", "a", "-o", "json")
            assert (result.json["executor"], result.json["pinned"]) == ("e2", "e2")
        rows = [
            line.split() for line in (await shardctl("shard", "list", "--state", "owned")).lines
        ]
        assert rows[1][:3] == ["a", "owned", "e2"]
        # A pinned shard cannot be moved.
        assert (await shardctl("shard", "move", "a", "--to", "e1")).status == cli_errors.CONFLICT
        assert (await shardctl("shard", "unpin", "a")).status == 0
        assert (await shardctl("shard", "drain", "a", "--reason", "poison")).status == 0
        await until(lambda: "a" not in second.running())
        assert "poison" in (await shardctl("shard", "show", "a")).out
        assert (await shardctl("shard", "undrain", "a")).status == 0


async def test_park_and_unpark_are_aliases(shardctl, operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    await shardctl("shard", "park", "a", "--reason", "poison")
    assert (await operator.shard(namespace, "a")).parked == "poison"
    await shardctl("shard", "unpark", "a")
    assert (await operator.shard(namespace, "a")).parked is None


async def test_parking_requires_a_reason(shardctl, operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    result = await shardctl("shard", "drain", "a")
    assert result.status == cli_errors.USAGE
    assert "--reason" in result.err
    assert (await operator.shard(namespace, "a")).parked is None
    # Unlike parking, unpinning needs no reason.
    assert (await shardctl("shard", "unpin", "a")).status == cli_errors.DONE


async def test_all_pages_of_shards_are_merged_into_one_list(shardctl, monkeypatch):
    await shardctl("shard", "declare", *(f"k{number}" for number in range(7)))
    monkeypatch.setattr("shard_coordinator.cli.commands.shards.PAGE_LIMIT", 3)
    listed = await shardctl("shard", "list", "-o", "jsonl")
    assert len(listed.lines) == 7
    # `-o json` is the exception: it prints one page, as the node sent it.
    first = await shardctl("shard", "list", "-o", "json")
    assert (len(first.json["shards"]), first.json["total"]) == (3, 7)
    assert first.err == f"more shards are available: pass --page {first.json['next_page']}\n"
    rest = await shardctl("shard", "list", "-o", "json", "--page", first.json["next_page"])
    assert [shard["key"] for shard in rest.json["shards"]] == ["k3", "k4", "k5"]
    assert len((await shardctl("shard", "list", "--limit", "5", "-o", "name")).lines) == 5


async def test_an_unknown_shard_is_reported_and_not_created(shardctl):
    missing = await shardctl("shard", "show", "nothing")
    assert missing.status == cli_errors.NOT_FOUND
    assert "shard_not_found" in missing.err
    assert "`shardctl shard list`" in missing.err
    assert missing.err.count("\n") == 1
    assert (await shardctl("shard", "list")).out == ""


async def test_balancing_is_shown_paused_and_resumed(shardctl, callback_log, cluster, namespace):
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1"):
        status = await shardctl("balance", "status")
        fields = {line.split()[0] for line in status.lines if line.strip()}
        assert {"spread", "best_possible", "hottest", "EXECUTOR", "e1"} <= fields
        paused = await shardctl(
            "balance", "pause", "--reason", "deploy", "--for", "60", "-o", "json"
        )
        assert paused.json["paused"] is True
        assert (await shardctl("balance", "status", "-o", "json")).json["paused_reason"] == "deploy"
        assert (await shardctl("balance", "resume", "-o", "json")).json["paused"] is False


async def test_plan_what_if_capacity_history_and_inspect_print_their_fields(
    shardctl, callback_log, cluster, operator, namespace
):
    await operator.declare_shards(namespace, ["a", "b"])
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1"):
        await until(lambda: callback_log.calls_for("a"))
        # `plan` previews the moves of the balancer.
        plan = await shardctl("balance", "plan", "--level", "tight")
        assert {"stopped_why", "best_possible", "before.hottest"} <= first_column(plan.lines)
        # `what-if` simulates another number of executors, or another policy.
        two_executors = await shardctl("balance", "what-if", "--executors", "2", "-o", "json")
        assert two_executors.json["executors"] == 2
        result = await shardctl("balance", "what-if", "--set", "balancer.stop_gap=0.05")
        assert ["plan.stop_gap", "0.05"] in [line.split() for line in result.lines]
        # `capacity` has one row for each number of executors.
        table = await shardctl("balance", "capacity", "--executors", "1-3")
        assert ["EXECUTORS", "MEAN", "BEST", "PLANNED", "HASH", "MOVES", "WAITING", "ENOUGH"] in [
            line.split() for line in table.lines
        ]
        assert [line.split()[0] for line in table.lines[-3:]] == ["1", "2", "3"]
        # The balancer is off, so it has recorded no decisions.
        assert (await shardctl("balance", "history", "-o", "json")).json["decisions"] == []
        missing = await shardctl("balance", "decision", "7")
        assert missing.status == cli_errors.NOT_FOUND
        assert "balance history" in missing.err
        # `inspect` explains why a shard is where it is, and why it stays.
        await operator.pin_shard(namespace, "a", "e1", reason="exam")
        shard = await shardctl("shard", "inspect", "a")
        assert {"WHY-HERE", "WHY-NO-MOVE", "HISTORY"} <= first_column(shard.lines)
        assert (await shardctl("shard", "inspect", "a", "-o", "json")).json["why_here"]


def first_column(lines: list[str]) -> set[str]:
    return {line.split()[0] for line in lines if line.strip()}


async def test_the_cluster_is_shown_and_checked(shardctl, monkeypatch):
    # Other tests have asked the shared node for missing namespaces, which `check` would warn of.
    monkeypatch.setattr("coordinator.api.http.missing_namespaces.REMEMBER_S", 0.0)
    status = await shardctl("cluster", "status")
    assert ["leader", "n1"] in [line.split() for line in status.lines]
    assert ["NODE", "ROLE", "API", "REACHABLE", "HEARD"] in [line.split() for line in status.lines]
    healthy = await shardctl("cluster", "check")
    assert (healthy.status, healthy.out[:3]) == (0, "OK:")
    # A cluster of one node refuses both of these changes.
    assert (await shardctl("cluster", "transfer-leader")).status == cli_errors.CONFLICT
    elsewhere = ("--api", "http://127.0.0.1:9", "--raft", "127.0.0.1:9")
    assert (
        await shardctl("cluster", "move-member", "n1", *elsewhere)
    ).status == cli_errors.CONFLICT


async def test_events_are_listed_and_filtered(shardctl, operator, namespace):
    await operator.declare_shards(namespace, ["bad"])
    await shardctl("shard", "drain", "bad", "--reason", "poison")
    await shardctl("balance", "pause", "--reason", "exam")
    listed = await shardctl("events", "list")
    assert listed.lines[0].split()[:3] == ["AT", "KIND", "SHARD"]
    assert [line.split()[1] for line in listed.lines[1:]] == ["shard_parked", "balancer_paused"]
    assert "poison" in listed.lines[1]
    assert "127.0.0.1" in listed.lines[1]  # the author
    # Filter by kind and shard, by number, and by executor.
    only = await shardctl(
        "events", "list", "--kind", "shard_parked", "--shard", "bad", "-o", "jsonl"
    )
    assert [json.loads(line)["reason"] for line in only.lines] == ["poison"]
    newest = await shardctl("events", "list", "--limit", "1", "--no-header")
    assert [line.split()[1] for line in newest.lines] == ["balancer_paused"]
    assert (await shardctl("events", "list", "--executor", "e9")).out == ""
    # An unknown kind is refused.
    result = await shardctl("events", "list", "--kind", "odd")
    assert result.status == cli_errors.REFUSED
    assert "executor_lost" in result.err  # the error lists the valid kinds
    # The row of a host drain names the host.
    await shardctl("executor", "drain", "--hostname", "h7", "--reason", "kernel")
    assert "h7" in (await shardctl("events", "list", "--kind", "drain_started")).lines[-1].split()
    # A watch never ends, so it cannot be printed as one JSON document.
    endless = await shardctl("events", "list", "--watch", "-o", "json")
    assert endless.status == cli_errors.USAGE


async def test_events_are_watched_until_interrupted(cluster, operator, namespace):
    await operator.declare_shards(namespace, ["a", "b"])
    await operator.drain_shard(namespace, "a", reason="first")
    arguments = ("--endpoints", cluster.endpoints[0], "-n", namespace, "-o", "jsonl")
    watching = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "shard_coordinator.cli.main", *arguments, "watch", "--orders"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        assert watching.stdout is not None
        async with asyncio.timeout(20):
            first = json.loads(await watching.stdout.readline())
            await operator.drain_shard(namespace, "b", reason="second")
            second = json.loads(await watching.stdout.readline())
        assert [first["reason"], second["reason"]] == ["first", "second"]
        watching.send_signal(signal.SIGINT)
        async with asyncio.timeout(10):
            _, errors = await watching.communicate()
        assert watching.returncode == cli_errors.INTERRUPTED
        assert b"Traceback" not in errors
    finally:
        if watching.returncode is None:
            watching.kill()
            await watching.wait()


async def test_a_mass_failure_is_shown_and_can_be_overridden(shardctl):
    # In a mass failure, so many executors are silent that failover pauses. There is none here, so
    # `proceed` asks for confirmation and then has nothing to do.
    quiet = await shardctl("mass-failure", "status")
    assert ["state", "none"] in [line.split() for line in quiet.lines]
    unconfirmed = await shardctl("mass-failure", "proceed", "--reason", "rack 4")
    assert (unconfirmed.status, "pass --yes" in unconfirmed.err) == (cli_errors.USAGE, True)
    result = await shardctl("mass-failure", "proceed", "--reason", "rack 4", "--yes")
    assert result.status == 0
    assert "no mass failure in" in result.err
    # During a mass failure, `proceed` ends the pause and fails over the unresponsive executors.
    output = ok({"namespace": "jobs", "state": "proceeded", "given_up": 3})
    async with scripted_server(output) as node:
        arguments = (
            "--endpoints",
            node.url,
            "-n",
            "jobs",
            "mass-failure",
            "proceed",
            "--reason",
            "x",
        )
        result = await asyncio.to_thread(run_shardctl, *arguments, "--yes")
    assert result.err == "failing over 3 unresponsive executors in jobs\n"
    # It needs a reason, and supports a dry run.
    assert (await shardctl("mass-failure", "proceed")).status == cli_errors.USAGE
    preview = await shardctl("mass-failure", "proceed", "--reason", "x", "--dry-run")
    assert "would fail over 0 unresponsive executors" in preview.err
    # `cluster check` reports a mass failure that is in progress.
    alarm = {"namespace": "jobs", "alarm": "mass_failure", "state": "holding", "since": "2026"}
    body = {"cluster_id": "c", "leader": "n1", "term": 3, "nodes": [], "alarms": [alarm]}
    async with scripted_server(ok(body)) as node:
        check = await asyncio.to_thread(run_shardctl, "--endpoints", node.url, "cluster", "check")
    assert check.status == 1  # WARNING
    assert check.out == (
        "WARNING: mass_failure in jobs: many executors are unresponsive and failover is paused;"
        " leader n1\n"
    )


async def test_check_is_critical_when_no_node_responds():
    closed_url = f"http://127.0.0.1:{free_port()}"
    arguments = ("--endpoints", closed_url, "--request-timeout", "0.2", "cluster", "check")
    result = await asyncio.to_thread(run_shardctl, *arguments)
    assert result.status == 2
    assert result.out.startswith("CRITICAL")


async def test_the_environment_supplies_defaults_for_flags(
    cluster, namespace, monkeypatch, tmp_path
):
    token = tmp_path / "token"
    token.write_text("secret\n")
    token.chmod(0o600)
    monkeypatch.setenv("SHARDCTL_ENDPOINTS", f" {cluster.endpoints[0]} ,")
    monkeypatch.setenv("SHARDCTL_NAMESPACE", namespace)
    monkeypatch.setenv("SHARDCTL_TOKEN_FILE", str(token))
    assert (await asyncio.to_thread(run_shardctl, "shard", "list")).status == 0
    other = await asyncio.to_thread(run_shardctl, "shard", "list", "-n", "other")
    assert other.status == cli_errors.NOT_FOUND


async def test_the_token_from_the_token_file_is_sent(tmp_path):
    token = tmp_path / "token"
    token.write_text("secret\n")
    token.chmod(0o600)
    async with scripted_server(problem(403, "forbidden")) as node:
        arguments = ("--endpoints", node.url, "--token-file", str(token), "namespace", "list")
        result = await asyncio.to_thread(run_shardctl, *arguments)
    assert node.received_headers("Authorization") == ["Bearer secret"]
    assert result.status == cli_errors.REFUSED
    assert "secret" not in result.err
