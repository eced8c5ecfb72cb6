"""The folder that a `local://` client takes when it sees no records, as with a private `/tmp`."""

import os
import socket

from shard_coordinator.network.local import local_choice, local_folder


def test_a_folder_with_a_running_node_comes_before_a_newer_idle_one(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(local_choice, "_machine_id", lambda: "")  # as in a container
    running, idle = (tmp_path.resolve() / f"shard-coordinator/local-{name}" for name in "ab")
    for folder in (running, idle):
        os.close(local_folder.open_folder(folder))
    monkeypatch.chdir(running)  # the whole path is too long for a socket
    with socket.socket(socket.AF_UNIX) as node:
        node.bind(local_folder.SOCKET)
        node.listen()
        os.utime(running, (0, 0))
        assert local_choice._default_folder([]) == running
