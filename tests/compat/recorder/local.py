"""Records the folder of a `local://` node, where the release keeps it, and how clients mark it.

This runs inside an unpacked release. `test_local_node.py` starts the current node on the files.
"""

import os
from pathlib import Path
from unittest import mock

from shard_coordinator import Executor, Operator, Router
from shard_coordinator.network.local import local_choice, local_folder, local_marks
from shard_coordinator.testing import private_node
from tests.waiting import until

NAMESPACE = "rooms"
MACHINE_ID, USER_ID = "0123456789abcdef0123456789abcdef", 1000


async def _nothing(_):
    pass


def _default_folders():
    """Return the folder of `USER_ID` on `MACHINE_ID` in each kind of environment."""
    home = Path("home").resolve()
    home.mkdir()
    environments = {
        "state_home": {"XDG_STATE_HOME": "/XDG_STATE_HOME"},
        "writable_home": {"HOME": str(home)},
        "no_home": {"HOME": "/nonexistent"},
    }
    folders = {}
    for name, environment in environments.items():
        with (
            mock.patch.dict(os.environ, environment, clear=True),
            mock.patch.object(local_choice, "_machine_id", return_value=MACHINE_ID),
            mock.patch("os.geteuid", return_value=USER_ID),
            mock.patch.object(Path, "stat", return_value=mock.Mock(st_uid=USER_ID)),
            mock.patch("tempfile.gettempdir", return_value="/TMPDIR"),
        ):
            folders[name] = str(local_choice._default_folder([])).replace(str(home), "/HOME")
    return folders


def _client_records():
    """Return where clients publish their folders, and the files of one that uses `NAMESPACE`."""
    with (
        mock.patch.object(local_marks, "_RECORDS", str(Path("records").resolve())),
        local_marks.lock_records() as records,
    ):
        record = local_marks.Record("/folder", NAMESPACE, "~/chosen")
        mark = records.add(local_choice._KIND, record)
        files = _read_files(Path("records"))
        mark.close()
    return {"folder": local_marks._RECORDS, "files": files}


def _read_files(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


async def record_local():
    """Return the files after a crash and a clean stop, with the state that they must restore."""
    options = {"namespace": NAMESPACE, "on_start": _nothing, "on_stop": _nothing}
    with private_node():
        folder = local_choice.FolderChoice().folder
        async with Operator("local://") as operator:
            async with (
                Executor("local://", name="a", **options),
                Router("local://", namespace=NAMESPACE) as router,
            ):
                await operator.change_policy(NAMESPACE, {"max_shards": 77})
                await operator.declare_shards(NAMESPACE, ["zürich", "parked"])
                await operator.drain_shard(NAMESPACE, "parked", reason="poison")
                owner = await router.lookup("zürich", timeout_s=60)
                await operator.cordon_host(NAMESPACE, "old", reason="retired")
                await operator.cordon_host(NAMESPACE, "old", reason="retired", expires_in_s=86400)
            cluster = await operator.cluster()
            crashed = _read_files(folder)
        assert cluster.format == 10
        await until(lambda: not (folder / local_folder.PID).exists(), 90)  # the unused node ends
        stopped = _read_files(folder)
    return {
        "files": {"stopped": stopped, "crashed": crashed},
        "cluster_id": cluster.cluster_id,
        "epoch": owner.epoch,
        "socket": local_folder.SOCKET,
        "mark": {"folder": "/folder", "prefix": local_marks._socket_prefix(Path("/folder"))},
        "records": _client_records(),
        "default_folders": {"machine_id": MACHINE_ID, "user_id": USER_ID, **_default_folders()},
    }
