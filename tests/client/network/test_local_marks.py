"""A client's mark tells a new `local://` node that leases may be in use."""

import os
import sys

import pytest

from shard_coordinator.network.local import local_marks
from shard_coordinator.network.local.local_marks import mark_client, may_have_clients

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")


@pytest.fixture(params=[pytest.param("sockets", marks=needs_linux), "files"])
def kind(request, tmp_path, monkeypatch):
    monkeypatch.setattr(local_marks, "_RECORDS", str(tmp_path / "records"))
    monkeypatch.setattr(local_marks, "_has_abstract_sockets", lambda: request.param == "sockets")


@pytest.mark.usefixtures("kind")
def test_a_mark_shows_only_in_its_folder_and_until_it_is_closed(tmp_path):
    mark = mark_client(tmp_path / "a")
    assert may_have_clients(tmp_path / "a")
    assert not may_have_clients(tmp_path / "b")
    mark.close()
    assert not may_have_clients(tmp_path / "a")
    assert not list(tmp_path.glob("records/*"))


@pytest.mark.usefixtures("kind")
def test_clients_are_assumed_if_the_marks_cannot_be_read(tmp_path, monkeypatch):
    monkeypatch.setattr(local_marks, "_SOCKETS", tmp_path / "missing")
    (tmp_path / "records").touch()
    assert may_have_clients(tmp_path / "a")


@pytest.mark.usefixtures("kind")
def test_a_forked_child_neither_keeps_nor_removes_a_mark(tmp_path):
    mark = mark_client(tmp_path)
    (started, has_started), (ended, should_end) = os.pipe(), os.pipe()
    if not (child := os.fork()):
        os.write(has_started, b"!")
        os.close(should_end)
        os.read(ended, 1)
        os._exit(0)
    try:
        os.read(started, 1)
        assert may_have_clients(tmp_path)
        mark.close()
        assert not may_have_clients(tmp_path)
    finally:
        for descriptor in (started, has_started, ended, should_end):
            os.close(descriptor)
        os.waitpid(child, 0)
