"""The default name, and what a beginner is told after a mistake."""

import asyncio
import logging
import os
import socket
import subprocess
import sys
import threading

import msgspec
import pytest

from coordinator.api.schemas.data_plane import ExecutorName
from shard_coordinator import Executor, Operator, blocking, errors
from shard_coordinator._support.hints import log_hint
from shard_coordinator.executor.key_lists import idle_hint
from shard_coordinator.executor.key_lists.source import RowReader
from shard_coordinator.executor.runs import tasks
from shard_coordinator.executor.session import heartbeats
from shard_coordinator.testing import LoneShard
from tests.client.scripted import problem, scripted_server
from tests.ports import free_port
from tests.waiting import until

FORKING_PROGRAM = """
import asyncio, multiprocessing
from shard_coordinator import Executor

executor = Executor(namespace="jobs", keys=["acme"])
fork = multiprocessing.get_context("fork")
both, joined = fork.Barrier(2), fork.SimpleQueue()

@executor.job(every=1)
async def sync(shard): ...

async def main():
    async with executor:
        await asyncio.to_thread(both.wait, 60)
    joined.put(f"{executor.name} {executor.incarnation}")

children = [fork.Process(target=lambda: asyncio.run(main())) for _ in range(2)]
for child in children:
    child.start()
for child in children:
    child.join()
    assert child.exitcode == 0
    print(joined.get())
"""


async def wait_forever(_shard):
    await asyncio.Event().wait()


def with_task(*endpoints, **options):
    executor = Executor(*endpoints, **options)
    executor.task(wait_forever)
    return executor


@pytest.mark.parametrize("kit", [Executor, blocking.Executor], ids=["async", "blocking"])
@pytest.mark.parametrize("hostname", ["web1.example", "", "(none)", "Zoë's Mac", "x" * 255])
def test_default_names_are_valid_and_differ_with_one_hostname_and_pid(kit, hostname, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: hostname)
    first, second = (kit(namespace="jobs").name for _ in range(2))
    assert first != second
    assert f"-{os.getpid()}-" in msgspec.convert(first, ExecutorName)


@pytest.mark.parametrize("option", [{"back_within_s": 20}, {"lock_dir": "/run/jobs"}])
def test_the_options_for_restarts_need_a_name(option):
    with pytest.raises(ValueError, match="needs a `name`"):
        Executor(namespace="jobs", **option)
    Executor(namespace="jobs", **dict.fromkeys(option))


@pytest.mark.long
@pytest.mark.usefixtures("shard_node")
def test_the_children_of_a_fork_join_as_separate_executors():
    output = subprocess.check_output([sys.executable, "-c", FORKING_PROGRAM], text=True)
    assert len(set(output.split())) == 4


@pytest.mark.long
@pytest.mark.usefixtures("shard_node")
async def test_only_an_executor_without_any_source_of_shards_gets_a_hint(caplog, monkeypatch):
    monkeypatch.setattr(idle_hint, "DELAY_S", 0.0)
    caplog.set_level(logging.INFO, "shard_coordinator")

    def hints():
        return [record for record in caplog.records if "no_shards_yet" in record.message]

    async with Operator() as operator:
        await operator.declare_shards("standby", ["beat"])
    async with (
        with_task(namespace="standby"),
        with_task(namespace="standby"),
        with_task(namespace="routed", address="127.0.0.1:9001"),
        with_task(namespace="listed", keys=[]),
        with_task(namespace="forgotten"),
    ):
        await until(hints)
    (hint,) = hints()
    assert hint.levelno == logging.INFO
    assert "`keys=[...]`" in hint.message
    assert "shardctl -n forgotten shard declare" in hint.message


@pytest.mark.parametrize(("level", "output"), [(logging.WARNING, "a b\n"), (logging.ERROR, "")])
def test_a_hint_is_visible_without_a_log_handler(level, output, capsys):
    log_hint(logging.RootLogger(level), "a %s", "b")
    assert capsys.readouterr().err == output


def test_in_use_is_also_a_decorator():
    double = LoneShard("acme").in_use()(lambda number: 2 * number)
    assert [double(1), double(2)] == [2, 4]


@pytest.mark.parametrize("kind", [OSError, StopIteration, GeneratorExit, asyncio.CancelledError])
def test_an_error_leaves_in_use_unchanged(kind):
    shard, error = LoneShard("acme"), kind()
    with pytest.raises(kind) as raised, shard.in_use():
        raise error
    assert raised.value is error
    assert error.__traceback__.tb_next is None
    assert not shard.activity.requests()


def test_the_result_of_in_use_serves_one_block():
    shard = LoneShard("acme")
    with (block := shard.in_use()):
        with pytest.raises(RuntimeError, match="again for each block"), block:
            pass
        assert shard.activity.requests()
    with pytest.raises(RuntimeError, match="again for each block"), block:
        pass


@pytest.mark.parametrize("variable", ["SHARDCTL_CA_FILE", "SHARDCTL_TOKEN_FILE"])
def test_a_missing_file_is_reported_with_its_variable(variable, monkeypatch, tmp_path):
    monkeypatch.setenv(variable, str(tmp_path / "missing"))
    with pytest.raises(ValueError, match=f"{variable}: .*missing"):
        Executor(namespace="jobs")


async def test_the_first_failed_heartbeat_says_how_to_get_a_node(caplog):
    executor = with_task(f"127.0.0.1:{free_port()}", namespace="jobs")
    joining = asyncio.create_task(executor.__aenter__())
    await until(lambda: "heartbeat_failed" in caplog.text)
    joining.cancel()
    await asyncio.wait([joining])
    assert "`shard-coordinator dev` starts one" in caplog.text


@pytest.mark.long
@pytest.mark.usefixtures("shard_node")
async def test_a_stop_that_waits_for_a_thread_names_wait_for_stop_once(caplog, monkeypatch):
    monkeypatch.setattr(tasks, "THREAD_HINT_S", 0.0)
    caplog.set_level(logging.INFO, "shard_coordinator")
    executor = Executor(namespace="threads", keys=["acme", "globex"])
    started, may_return = [], threading.Event()

    @executor.task
    def poll(shard):
        started.append(shard.key)
        may_return.wait()

    async with executor, asyncio.TaskGroup() as group:
        await until(lambda: len(started) == 2)
        group.create_task(executor.leave())
        await until(lambda: "stop_waits_for_thread" in caplog.text)
        may_return.set()
    assert caplog.text.count("while not shard.wait_for_stop") == 1


@pytest.mark.long
@pytest.mark.usefixtures("shard_node")
async def test_a_local_node_that_starts_slowly_causes_no_warning(caplog, monkeypatch):
    timeouts_s = iter([0.01, 0.01])
    monkeypatch.setattr(heartbeats, "attempt_timeout_s", lambda *_: next(timeouts_s, 5.0))
    async with with_task(namespace="jobs"):
        assert "heartbeat_failed" not in caplog.text


def test_a_misspelt_option_is_named_with_the_right_one():
    with pytest.raises(TypeError, match="no option `key`; did you mean `keys`"):
        Executor(namespace="jobs", key=["acme"])


async def test_a_key_function_without_a_result_is_told_to_return_one():
    with pytest.raises(TypeError, match="missing `return`"):
        await RowReader(lambda: None).read()


async def test_a_join_without_a_token_names_the_variable():
    async with scripted_server(problem(401, "unauthenticated")) as server:
        with pytest.raises(errors.Unauthenticated, match="SHARDCTL_TOKEN_FILE"):
            await with_task(server.url, namespace="jobs").__aenter__()
