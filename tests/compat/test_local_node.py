"""The `local://` folder of a release opens, and its clients share a node with current ones.

`recorder/local.py` recorded the folder's "files". `shard_node` gives each test a new folder.
"""

import fcntl
import os
import signal
import socket
import sys
from pathlib import Path

import pytest

from shard_coordinator import Executor, Operator, Router
from shard_coordinator.network.local import local_marks
from tests.client.callback_log import noop
from tests.compat.release import read_fixture_of_each_release
from tests.compat.released_programs import released_executor_command
from tests.fencing_store import FencingStore
from tests.rig.releases import LAST_RELEASE
from tests.waiting import until

LOCAL = read_fixture_of_each_release("local.msgpack.gz")
RECORDS_FOLDER = local_marks._RECORDS

pytestmark = pytest.mark.usefixtures("shard_node")


@pytest.fixture(scope="module", params=LOCAL)
def release_version(request):
    return request.param


@pytest.fixture
def folder():
    return Path(os.environ["SHARDCTL_LOCAL_DIR"]).resolve()


def restore_files(folder, files):
    for name, data in files.items():
        (folder / name).parent.mkdir(mode=0o700, exist_ok=True)
        (folder / name).touch(0o600)
        (folder / name).write_bytes(data)


@pytest.mark.long
@pytest.mark.parametrize("ending", ["stopped", "crashed"])
async def test_the_node_continues_from_a_released_folder(folder, release_version, ending):
    recorded = LOCAL[release_version]
    restore_files(folder, recorded["files"][ending])
    async with (
        Operator(timeout_s=60) as operator,
        Executor(namespace="rooms", name="b", on_start=noop, on_stop=noop, join_timeout_s=60),
        Router(namespace="rooms") as router,
    ):
        assert (await operator.cluster()).cluster_id == recorded["cluster_id"]
        assert (await operator.namespace("rooms")).policy.max_shards == 77
        assert (await operator.shard("rooms", "parked")).state == "parked"
        assert (await router.lookup("zürich", timeout_s=60)).epoch > recorded["epoch"]
        assert (folder / recorded["socket"]).is_socket()


@pytest.mark.skipif(sys.platform != "linux", reason="marks are abstract sockets")
def test_a_released_client_is_noticed_by_its_mark(release_version):
    mark = LOCAL[release_version]["mark"]
    with socket.socket(socket.AF_UNIX) as marking:
        marking.bind(f"\0{mark['prefix']}{os.getpid()}")
        assert local_marks.may_have_clients(Path(mark["folder"]))


@pytest.mark.parametrize("version", [version for version in LOCAL if "records" in LOCAL[version]])
def test_the_record_of_a_released_client_is_read(version, tmp_path, monkeypatch):
    recorded = LOCAL[version]["records"]
    assert recorded["folder"] == RECORDS_FOLDER
    monkeypatch.setattr(local_marks, "_RECORDS", str(tmp_path / "records"))
    restore_files(tmp_path / "records", recorded["files"])
    (name,) = recorded["files"]
    with (tmp_path / "records" / name).open() as file, local_marks.lock_records() as records:
        fcntl.flock(file, fcntl.LOCK_EX)  # as its process does
        assert records.read("use") == [local_marks.Record("/folder", "rooms", "~/chosen")]


@pytest.mark.slow
@pytest.mark.parametrize("release_version", [LAST_RELEASE], indirect=True)
@pytest.mark.parametrize("starter", ["release", "current"])
async def test_both_versions_use_the_node_that_either_starts(
    folder, tmp_path, processes, release_dir, starter
):
    """A released executor owns a shard, also after the node is killed and replaced."""
    command = released_executor_command(
        release_dir, tmp_path, name="old", urls=["local://"], namespace="rooms", pause_s=0.2
    )
    with FencingStore(tmp_path / "store.sqlite") as store:
        async with Operator(timeout_s=60) as operator:
            if starter == "current":
                await operator.cluster()
            with pytest.MonkeyPatch.context() as patch:  # so that it starts the release's node
                patch.setenv("PYTHONPATH", f"{release_dir}{os.pathsep}{release_dir / 'client'}")
                await processes.start("old", command)
            await until((folder / "api.sock").exists, within_s=60)
            async with Router(namespace="rooms") as router:
                owner = await router.lookup("room", timeout_s=60)
                await until(store.accepted_writes, within_s=60)
            cluster_id = (await operator.cluster()).cluster_id
            assert owner.executor == "old"

            os.kill(int((folder / "pid").read_text()), signal.SIGKILL)
            assert (await operator.cluster()).cluster_id == cluster_id
            assert (await operator.shard("rooms", "room")).executor == "old"
