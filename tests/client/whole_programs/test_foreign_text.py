"""Text from libraries, file systems and hostnames keeps no executor from running its shards."""

import os
import socket

import pytest

from shard_coordinator import Executor
from shard_coordinator.executor.session.profile import default_host
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import CallbackLog, noop

pytestmark = pytest.mark.usefixtures("virtual_time")


class Text(str):
    """Like NumPy's strings, which msgspec does not encode."""

    __slots__ = ()


class Number(float):
    pass


async def test_subclasses_of_str_and_float_are_sent_as_plain_values():
    options = {"zone": Text("eu"), "labels": {Text("disk"): Text("ssd")}, "capacity": Number(2)}
    keys = [Text(f"tenant-{number}") for number in range(5)]
    async with LocalCluster(namespace="t") as cluster:
        executor = CallbackLog().new_executor(
            cluster.endpoints, "t", "a", keys=lambda: keys, lock_dir=None, **options
        )
        async with executor:
            await cluster.advance(30)
            assert {type(key) for key in executor.running()} == {str}
            assert len(executor.running()) == len(keys)
            await cluster.operator().drain_shard("t", keys[0], reason=Text("unpaid"))


async def test_a_failure_may_name_a_file_that_is_not_utf_8():
    log = CallbackLog()
    async with LocalCluster(namespace="t") as cluster:
        one = log.new_executor(cluster.endpoints, "t", "a", keys=["k"], lock_dir=None)
        async with one:
            await cluster.advance(30)
            log.latest_handle("k").report_failure("cannot write " + os.fsdecode(b"caf\xe9"))
            await cluster.advance(60)
            assert list(one.running()) == ["k"]
            page = await cluster.operator().events("t", kinds=["stop_failed"])
            assert [event.detail for event in page.events] == [r"cannot write caf\udce9"]


@pytest.mark.heavy
@pytest.mark.parametrize("hostname", ["(none)", "Jürgens MacBook", "主机", "-a", "caf\udce9"])
async def test_an_executor_joins_whatever_the_hostname(monkeypatch, hostname):
    monkeypatch.setattr(socket, "gethostname", lambda: hostname)
    async with LocalCluster(namespace="t") as cluster:
        options = {"on_start": noop, "on_stop": noop, "keys": ["k"], "lock_dir": None}
        async with Executor(cluster.endpoints, namespace="t", **options) as executor:
            await cluster.advance(30)
            assert list(executor.running()) == ["k"]


def test_a_valid_hostname_is_kept_and_others_stay_distinct(monkeypatch):
    def host(name):
        monkeypatch.setattr(socket, "gethostname", lambda: name)
        return default_host()

    assert host("Web_1.example.com") == "Web_1.example.com"
    assert host("主机") != host("备机")
