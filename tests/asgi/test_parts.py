"""Unit tests of the parts of `ShardMiddleware` that need no coordinator.

They cover reading the shard key from a request, checking options, the lifespan, and sending an
exception to another worker. They also cover a web worker's identity: the `WorkerNumber` that ends
its executor name and is held by a file lock, and the key pair (`Credentials`) with which it proves
who it is to other workers.
"""

import asyncio
import inspect
import tempfile
import uuid
from pathlib import Path

import pytest
from fastapi import FastAPI

from shard_coordinator import Executor
from shard_coordinator.asgi import ShardMiddleware, identity
from shard_coordinator.asgi.identity import Credentials, WorkerNumber, local_ip
from shard_coordinator.asgi.keys import key_reader
from shard_coordinator.asgi.lifespan import Lifespan
from shard_coordinator.asgi.options import ExecutorOptions
from shard_coordinator.asgi.portable import describe_error, rebuild_error
from shard_coordinator.connection import Access


@pytest.mark.parametrize(
    ("template", "path", "root", "key"),
    [
        ("/rooms/{room}", "/rooms/a", "", "a"),
        ("/rooms/{room}/", "/rooms/a/users/b", "", "a"),
        ("/rooms/{room}", "/api/rooms/a", "/api", "a"),
        ("/rooms/{room}", "/rooms/a", "/room", "a"),
        ("/rooms/{room}", "/rooms/", "", None),
        ("/v1.0/{room}", "/v1x0/a", "", None),
        ("/{room}/live", "/a/lively", "", None),
    ],
)
def test_a_path_template_reads_the_key_below_the_root_path(template, path, root, key):
    assert key_reader(template)({"path": path, "root_path": root}) == key


def test_a_key_function_reads_the_request_and_must_return_a_valid_key():
    headers = [(b"x-t", b"1"), (b"x-t", b"2"), (b"cookie", b'a=1; t="c=d"')]
    scope = {"headers": headers, "query_string": b"t=1&t=%C3%A9"}
    assert key_reader(lambda request: request.headers["X-T"])(scope) == "1"
    assert key_reader(lambda request: request.query_params["t"])(scope) == "é"
    assert key_reader(lambda request: request.cookies["t"])(scope) == "c=d"
    assert key_reader(lambda _: uuid.UUID(int=1))(scope) == str(uuid.UUID(int=1))
    with pytest.raises(TypeError):
        key_reader(lambda _: ["a"])(scope)


@pytest.mark.parametrize(
    "option",
    [
        {"key": "room"},
        {"key": "/{a}/{b}"},
        {"key": asyncio.sleep},  # a coroutine function
        {"state": dict},  # not a generator function
        {"shard_count": 0},
        {"peer_host": "0.0.0.0"},
        {"sate": None},  # misspelled
    ],
)
def test_the_error_for_a_wrong_option_names_it(option):
    with pytest.raises((TypeError, ValueError), match=next(iter(option))):
        ShardMiddleware(None, **{"namespace": "n", "key": "/{k}"} | option)


async def test_a_wrong_option_fails_the_startup_of_fastapi():
    app, sent = FastAPI(), asyncio.Queue()
    app.add_middleware(ShardMiddleware, namespace="n", key="/{k:int}")

    async def receive():
        return {"type": "lifespan.startup"}

    with pytest.raises(ValueError, match="one placeholder"):
        await app({"type": "lifespan"}, receive, sent.put)
    message = sent.get_nowait()
    assert message["type"] == "lifespan.startup.failed"
    assert "one placeholder" in message["message"]


def test_the_executor_accepts_every_option_that_is_passed_on():
    accepted = {*inspect.signature(Executor).parameters, *Access.__annotations__}
    passed_on = ExecutorOptions.__annotations__.keys()
    assert {"token_file", "lock_dir"} < passed_on  # so the next check is not vacuous
    assert passed_on <= accepted


def test_a_replacement_gets_the_number_of_the_worker_that_exited():
    first, second, other = WorkerNumber("a"), WorkerNumber("a"), WorkerNumber("b")
    first.close()
    # Each service counts from 0. The last worker reuses the number that `first` released.
    numbers = [first, second, other, WorkerNumber("a")]
    assert [number.value for number in numbers] == [0, 1, 0, 0]
    for number in numbers:
        number.close()
    # The folder of the lock files is refused once other users can write to it.
    next(Path(tempfile.gettempdir()).iterdir()).chmod(0o777)
    with pytest.raises(PermissionError, match="TMPDIR"):
        WorkerNumber("a")


def test_a_worker_without_a_temporary_folder_uses_shared_memory_or_says_what_it_needs(
    tmp_path, monkeypatch
):
    def read_only():
        raise FileNotFoundError("No usable temporary directory found")

    monkeypatch.setattr(tempfile, "gettempdir", read_only)
    monkeypatch.setattr(identity, "_SHARED_MEMORY", str(tmp_path))
    WorkerNumber("a").close()
    Credentials().server_context()
    assert [path.name for path in tmp_path.glob("*/*")] == ["a+0"]  # only the lock file remains
    monkeypatch.setattr(identity, "_SHARED_MEMORY", str(tmp_path / "missing"))
    with pytest.raises(OSError, match=r"need a writable folder .* set TMPDIR"):
        WorkerNumber("a")


def test_an_exception_is_rebuilt_as_its_nearest_importable_class():
    class LocalError(KeyError):
        pass

    # A local class cannot be imported, so its base is used. Values such as paths become strings.
    error = LocalError("key", Path("file"))
    error.code, error.connection = 7, Path("socket")
    rebuilt = rebuild_error(describe_error(error))
    assert (type(rebuilt), rebuilt.args) == (KeyError, ("key", "file"))
    assert vars(rebuilt) == {"code": 7, "connection": "socket"}
    # Only `Exception` subclasses from modules that are already imported are rebuilt.
    for name in (("os", "system"), ("builtins", "SystemExit"), ("not_imported", "Error")):
        assert rebuild_error({"classes": [name], "args": [], "attributes": {}}) is None


def test_a_proof_of_identity_is_valid_only_from_its_sender_to_its_recipient():
    a, b, c = Credentials(), Credentials(), Credentials()
    # An address contains the fingerprint of its owner's key. Hosts and ports are arbitrary here.
    proof = a.proof_for(b.address("::1", 2))
    assert b.accepts(proof, a.address("::1", 1))
    assert not c.accepts(proof, a.address("::1", 1))  # another recipient
    assert not b.accepts(proof, c.address("::1", 3))  # another sender
    assert not any(b.accepts(invalid, a.address("::1", 1)) for invalid in ("", "é", proof[1:]))


def test_a_worker_advertises_a_loopback_address_only_if_all_nodes_are_on_loopback(monkeypatch):
    assert local_ip(["http://localhost:7070"]) == "127.0.0.1"

    def source_ip(host):
        if host == "unresolved":
            raise OSError("unknown name")
        return {"here": "127.0.0.1", "there": "192.0.2.1"}[host]

    monkeypatch.setattr(identity, "_source_ip", source_ip)
    assert local_ip(["http://here", "http://unresolved", "http://there"]) == "192.0.2.1"
    with pytest.raises(OSError, match="unresolved"):
        local_ip(["http://here", "http://unresolved"])


async def test_a_worker_does_not_join_if_its_application_fails_to_start():
    async def app(_scope, receive, send):
        await receive()
        await send({"type": "lifespan.startup.failed"})

    inbox, outbox = asyncio.Queue(), asyncio.Queue()
    inbox.put_nowait({"type": "lifespan.startup"})
    # `start` would join the cluster and `stop` would leave it. Neither may be called.
    steps = {"start": pytest.fail, "stop": pytest.fail, "close": lambda: asyncio.sleep(0)}
    lifespan = Lifespan(inbox.get, outbox.put, **steps)
    await lifespan.run(app, {})
    assert (outbox.get_nowait(), outbox.empty()) == ({"type": "lifespan.startup.failed"}, True)
