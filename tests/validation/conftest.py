"""Gives each test a working folder with the files of a one-node cluster.

The tests here damage or replace a node's certificate, key and token files, and check how it reacts.
`shard-coordinator init` writes those files. In the working folder, `NODE` is the node's own folder,
`CONFIG` its settings file, and `good/` an intact copy of `NODE`.
"""

import shutil

import pytest

from coordinator.api.auth import credentials
from coordinator.command import init
from coordinator.consensus.transport import pool
from tests.ports import free_ports
from tests.validation.node_files import (
    CONFIG,
    NODE,
    replace_in_file,
)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    """The files of two one-node clusters, in `own/` and `other/`."""
    folder = tmp_path_factory.mktemp("clusters")
    for name in ("own", "other"):
        # The paths in the settings are relative, so that a copy of the folder works too.
        options = ["--config-dir", "n1", "--data-dir", "journal", "--out", str(folder / name)]
        assert init.main(["localhost", *options]) == 0
    return folder


@pytest.fixture(autouse=True)
def _work_in_cluster_folder(clusters, tmp_path, monkeypatch):
    """Work in the folder of a one-node cluster. `other/` has the files of another cluster."""
    shutil.copytree(clusters / "own", tmp_path, dirs_exist_ok=True)
    shutil.copytree(clusters / "other/n1", tmp_path / "other")
    monkeypatch.chdir(tmp_path)
    # Make a running node notice changed files within 20 ms instead of a second.
    monkeypatch.setattr(credentials, "CHECK_EVERY_S", 0.02)
    monkeypatch.setattr(pool, "RELOAD_INTERVAL_S", 0.02)
    # Replace the default ports, so that tests can run in parallel.
    api, raft = free_ports(2)
    replace_in_file(CONFIG, ":7070", f":{api}")
    replace_in_file(CONFIG, ":7071", f":{raft}")
    shutil.copytree(NODE, "good")
