"""`shard-coordinator conformance`: its report, exit statuses, errors and clean-up."""

import asyncio
import json
import os
import signal
import sys
import time
from pathlib import Path

import pytest

from coordinator.conformance import report as reports
from coordinator.conformance import suite
from coordinator.conformance import trial as trials
from coordinator.conformance.command import main
from coordinator.conformance.results import Outcome, Result, UnusableCommandError, overall
from coordinator.conformance.scenarios import SCENARIOS, deadlines, handoffs, leases
from coordinator.conformance.stalls import Stalls
from tests.conformance.mistakes import FORGETS_STARTING
from tests.conformance.programs import (
    FORGETS_STOPPING,
    START_LINE,
    STOP_DELAY,
    at_first,
    needs_node,
    node_example,
)
from tests.ports import free_port
from tests.waiting import until

EARLY_ACKNOWLEDGEMENT = ("await stopShard(shard);", "stopShard(shard);")
WRITES_STOPS_BY_NAME = (
    'console.log("stop", shard.key);',
    r'fs.appendFileSync("/dev/stdout", `stop ${shard.key}\n`);',
)
POLLS_RARELY = (
    "reconcile(key);\n  return true;",
    "reconcile(key); await sleep(3000); return true;",
)


async def start(*arguments, **variables):
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "coordinator", "conformance", *arguments),
        env=os.environ | variables,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )


async def run(*arguments, **variables):
    process = await start(*arguments, **variables)
    stdout, stderr = await process.communicate()
    return process.returncode, stdout.decode(), stderr.decode()


async def result_of(command, scenario):
    results = []
    await suite.check(command, [scenario], results.append)
    return results[0]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [([], "name the command"), (["--"], "name the command"), (["--only", "x", "a"], "choose from")],
)
def test_wrong_usage(arguments, words, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(arguments)
    assert words in capsys.readouterr().err


@pytest.mark.parametrize(
    ("outcomes", "is_complete", "expected"),
    [
        (["passed", "passed"], True, "passed"),
        (["passed", "passed"], False, "not_checked"),
        (["passed", "not_checked"], True, "not_checked"),
        (["not_checked", "failed"], False, "failed"),
        ([], False, "not_checked"),
    ],
)
def test_a_check_passes_only_if_every_scenario_has(outcomes, is_complete, expected):
    results = [Result(name="", rule="", result=Outcome(one), proxy="") for one in outcomes]
    assert overall(results, is_complete=is_complete) == expected


@pytest.mark.parametrize(
    ("failed", "has_advice"),
    [
        ([deadlines.silent_nodes, leases.only_polls], True),
        ([deadlines.silent_nodes, deadlines.late_leave], False),
        ([leases.slow_renewal, leases.only_polls], False),
    ],
)
def test_rule_4_is_to_be_corrected_before_other_rules(failed, has_advice):
    results = [Result(name="", rule=one.rule, result=Outcome.FAILED, proxy="") for one in failed]
    report = reports.Report(
        result=Outcome.FAILED, error="", error_output=(), scenarios=results, not_run=()
    )
    assert ("Correct rule 4 first" in reports.text(report)) == has_advice


@needs_node
@pytest.mark.long
async def test_a_failure_is_explained(tmp_path):
    command = node_example(tmp_path / "early", EARLY_ACKNOWLEDGEMENT)
    status, stdout, stderr = await run("--only", "Release,older-set", "--", *command)
    assert status == 1
    assert "FAILED      release" in stderr
    assert "[2/2]" in stderr
    for words in (
        "FAILED release\n  Rule 7: acknowledge `released` after the stop has ended.",
        "The proxy:    It forwarded everything",
        "The executor: It ran shard 0 for 0.",
        " s  stop 0\n",
        "Rule 10: fencing",
        "A pass is evidence, not proof",
        f"1 passed, 1 failed, 0 not checked, {len(SCENARIOS) - 2} not run.",
    ):
        assert words in stdout


@needs_node
@pytest.mark.long
async def test_json_and_the_variables_of_the_command(tmp_path):
    seen = tmp_path / "variables"
    save = f'import fs from "node:fs"; fs.writeFileSync("{seen}", JSON.stringify(process.env));'
    command = node_example(tmp_path / "example", at_first(save))
    users = {"SHARDCTL_ENDPOINTS": f"http://127.0.0.1:{free_port()}", "SHARDCTL_TOKEN": "secret"}
    status, stdout, _ = await run("--json", "--only", "release", *command, "--", "--json", **users)
    report, variables = json.loads(stdout), json.loads(seen.read_text())
    assert (status, report["result"]) == (0, "passed")
    assert [(one["name"], one["result"]) for one in report["scenarios"]] == [("release", "passed")]
    assert len(report["not_run"]) == len(SCENARIOS) - 1
    assert "Rule 10: fencing" in report["not_covered"]
    own = {name for name in variables if name.startswith("SHARDCTL_")}
    assert own == {"SHARDCTL_ENDPOINTS", "SHARDCTL_NAMESPACE"}
    assert users["SHARDCTL_ENDPOINTS"] not in variables["SHARDCTL_ENDPOINTS"].split(",")


@needs_node
@pytest.mark.long
async def test_instant_stops_do_not_pass(tmp_path):
    command = node_example(tmp_path / "instant", EARLY_ACKNOWLEDGEMENT, (STOP_DELAY, ""))
    status, stdout, _ = await run("--only", "release", "--only", "older_set", "--", *command)
    assert status == 2
    assert "NOT CHECKED release" in stdout
    assert "half a second" in " ".join(stdout.split())
    assert "1 passed, 0 failed, 1 not checked" in stdout


@needs_node
@pytest.mark.long
async def test_a_crash_during_a_valid_lease_does_not_pass(tmp_path):
    crash = ('log("heartbeat_failed", { status, detail: body.detail });', "process.exit(3);")
    result = await result_of(node_example(tmp_path / "crash", crash), leases.proxy_responses)
    assert result.result is Outcome.NOT_CHECKED
    assert "exited with status 3 while its lease was valid" in result.executor


@needs_node
@pytest.mark.long
async def test_a_filter_that_ends_before_the_executor_does_not_pass(tmp_path):
    command = node_example(tmp_path / "piped", at_first('process.stdout.on("error", () => {});'))
    result = await result_of(["sh", "-c", '"$@" | cat', "sh", *command], handoffs.leave)
    assert result.result is Outcome.NOT_CHECKED
    assert "stdout closed while it kept running" in result.executor


@needs_node
@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "edits", "outcome"),
    [
        ('exec "$@" > /dev/stdout', [], "passed"),
        ('exec "$@" > /dev/stdout', [EARLY_ACKNOWLEDGEMENT], "failed"),
        ('exec "$@"', [WRITES_STOPS_BY_NAME, at_first('import fs from "node:fs";')], "passed"),
    ],
)
async def test_stdout_can_be_opened_by_name(script, edits, outcome, tmp_path):
    command = ["sh", "-c", script, "sh", *node_example(tmp_path / "x", *edits)]
    assert (await result_of(command, handoffs.release)).result == outcome


@needs_node
@pytest.mark.long
async def test_a_fault_that_the_machine_has_delayed_does_not_pass(tmp_path, monkeypatch):
    monkeypatch.setattr(deadlines, "_LATE_S", -1.0)
    result = await result_of(node_example(tmp_path / "example"), deadlines.late_leave)
    assert result.result is Outcome.NOT_CHECKED
    assert "delayed the fault" in result.executor


@needs_node
@pytest.mark.long
async def test_an_exit_that_leaves_its_work_running_fails(tmp_path):
    work = 'spawn("sleep", ["600"], { stdio: "inherit", detached: true });'
    edits = [
        at_first('import { spawn } from "node:child_process";'),
        (START_LINE, START_LINE + work),
        ('log("lease_lost");', "process.exit(1);"),
    ]
    result = await result_of(node_example(tmp_path / "orphans", *edits), deadlines.silent_nodes)
    assert result.result is Outcome.FAILED
    assert "but others kept running" in result.executor


@needs_node
@pytest.mark.long
async def test_a_late_stop_is_not_blamed_on_the_executor_if_the_machine_stalled(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(Stalls, "longest_s", lambda *_: 2.0)
    command = node_example(tmp_path / "early", EARLY_ACKNOWLEDGEMENT)
    result = await result_of(command, handoffs.release)
    assert result.result is Outcome.NOT_CHECKED
    assert "stalled for 2.0 s" in result.executor


@needs_node
@pytest.mark.long
@pytest.mark.parametrize(
    ("scenario", "edits"),
    [(handoffs.release, FORGETS_STOPPING), (handoffs.release_in_start, FORGETS_STARTING)],
)
async def test_slow_moves_do_not_hide_a_mistake(scenario, edits, tmp_path, monkeypatch):
    move = trials.Trial.move

    async def move_slowly(*arguments):
        await asyncio.sleep(1)
        await move(*arguments)
        await asyncio.sleep(1)

    monkeypatch.setattr(trials.Trial, "move", move_slowly)
    result = await result_of(node_example(tmp_path / "wrong", *edits), scenario)
    assert result.result is Outcome.FAILED


@needs_node
@pytest.mark.long
async def test_a_stall_just_after_the_second_set_does_not_hide_a_mistake(tmp_path, monkeypatch):
    wait, stalled = handoffs.until, []

    async def stall_and_wait(*arguments):
        """The scenario's only such wait begins as it lets the first set through."""
        if not stalled:
            await wait(lambda: "1" in begun[-1].proxy.traffic.asked_to_release_at, 20)
            stalled.append(time.sleep(1))  # noqa: ASYNC251 - the stall
        return await wait(*arguments)

    begun = []
    monkeypatch.setattr(handoffs, "_respond_slowly", begun.append)
    monkeypatch.setattr(handoffs, "until", stall_and_wait)
    result = await result_of(node_example(tmp_path / "wrong", *FORGETS_STOPPING), handoffs.release)
    assert result.result is not Outcome.PASSED


@needs_node
@pytest.mark.long
@pytest.mark.parametrize(("stall_s", "outcome"), [(0.0, "passed"), (0.3, "not_checked")])
async def test_a_set_that_comes_after_the_stop_counts_unless_the_machine_stalled(
    stall_s, outcome, tmp_path, monkeypatch
):
    monkeypatch.setattr(Stalls, "longest_s", lambda *_: stall_s)
    result = await result_of(node_example(tmp_path / "late", POLLS_RARELY), handoffs.release)
    assert result.result == outcome


async def test_a_stall_is_measured():
    stalls = Stalls()
    watching = asyncio.create_task(stalls.watch())
    await asyncio.sleep(0)
    began_at = time.monotonic()
    time.sleep(0.3)  # noqa: ASYNC251 - the stall
    await until(lambda: stalls.longest_s(began_at, began_at + 0.3) > 0.25)
    watching.cancel()
    assert stalls.longest_s(began_at - 20, began_at - 10) == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "words"),
    [
        (["no-such-program"], "Cannot start 'no-such-program': No such file or directory."),
        (["sh work.sh"], "Do not put quotes around the whole command."),
        (["sh", "-c", "echo bad flag >&2; exit 3"], "exited with status 3 before it ran"),
    ],
)
async def test_a_command_that_does_not_run_gets_one_error(command, words):
    status, stdout, stderr = await run("--", *command)
    assert (status, stdout, stderr.count(words)) == (2, "", 1)
    assert ("bad flag" in stderr) == (len(command) > 1)


IN_BLOCKS = r'console.log = (...w) => process.stdout.write(w.join(" ") + "\n".repeat(4096));'
UNUSABLE = {
    "sent no request": [at_first("await sleep(600_000);")],
    "rejected its POST .* with 404": [
        ("process.env.SHARDCTL_NAMESPACE", '"other"'),
        ("!hasJoined && ", "false && "),
    ],
    "fetched no assignments": [("repeat(pollAssignments);", "")],
    "If it does print that line, its stdout is buffered": [(START_LINE, "")],
    "must begin with those words.* It printed '12:00 start .'.$": [
        (START_LINE, START_LINE.replace("start", "12:00 start"))
    ],
    "on stderr": [(START_LINE, START_LINE.replace("log", "error"))],
    "stdout is buffered. Flush": [at_first(IN_BLOCKS)],
    "exited with status 4 without any fault": [(STOP_DELAY, "process.exit(4);")],
}


@needs_node
@pytest.mark.long
@pytest.mark.parametrize("words", UNUSABLE)
async def test_a_command_that_cannot_be_checked_gets_one_error(words, tmp_path, monkeypatch):
    if words == "sent no request":
        monkeypatch.setattr(suite, "Setup", lambda *parts: trials.Setup(*parts, start_s=1))
    with pytest.raises(UnusableCommandError, match=words):
        await suite.check(node_example(tmp_path / "x", *UNUSABLE[words]), SCENARIOS, pytest.fail)


@needs_node
@pytest.mark.long
async def test_copies_that_share_a_port_get_one_error(tmp_path):
    command = node_example(tmp_path / "x", ("server.listen(0,", f"server.listen({free_port()},"))
    with pytest.raises(UnusableCommandError, match="must not share a port") as raised:
        await suite.check(command, SCENARIOS[:3], pytest.fail)
    assert any("Node.js" in line for line in raised.value.output)


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
async def test_nothing_is_left_after_a_signal(number, tmp_path):
    pids, temporary = tmp_path / "pids", tmp_path / "temporary"
    temporary.mkdir()
    script = f"""
        trap "" INT TERM HUP; touch $TMPDIR/lock
        (setsid sleep 600 & echo $! $$ > {pids}.new; mv {pids}.new {pids}); sleep 600
    """
    process = await start("--", "sh", "-c", script, TMPDIR=str(temporary))
    await until(pids.exists, within_s=60)
    process.send_signal(number)
    await process.communicate()
    folders = [Path("/proc", pid) for pid in pids.read_text().split()]
    if number == signal.SIGKILL:
        await until(lambda: not any(map(Path.exists, folders)))
    else:
        assert process.returncode == 128 + number
        assert [*filter(Path.exists, folders), *temporary.iterdir()] == []
