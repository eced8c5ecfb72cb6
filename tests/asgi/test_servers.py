"""The documented `ShardMiddleware` examples, under real uvicorn and gunicorn processes.

Most tests extract the example from its page and run it in the folder of the `servers` fixture. The
README's example counts requests per key: `POST /count/KEY` returns the count and the PID of the
worker process, as "worker". It saves a count to `counts.db` when the key's shard stops.

`servers` starts and stops web server processes by name, and has their `urls` and `log`. `Nodes`
runs coordinator nodes as processes, three by default. The `operator` fixture runs a single node
instead.
"""

import asyncio
import collections
import contextlib
import functools
import itertools
import os
import re
import runpy
import signal
import sqlite3
import types

import aiohttp
import pytest

from coordinator.api.auth.tokens import generate_token, hash_token
from shard_coordinator import FencedOut, Operator
from tests.docs.pages import ROOT
from tests.ports import free_port, free_ports
from tests.rig.nodes import Nodes
from tests.rig.web_servers import wait_for_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

KEYS = [f"key-{number}" for number in range(12)]


def save_examples(page, folder):
    """Write each Python block that the page introduces with a file name."""
    text = (ROOT / page).read_text()
    for name, source in re.findall(r"as\s`(\w+\.py)`[^`]*```python\n(.*?)```", text, re.DOTALL):
        (folder / name).write_text(source)


def saved_counts(folder):
    with contextlib.closing(sqlite3.connect(folder / "counts.db")) as database:
        return dict(database.execute("SELECT * FROM counts"))


class Traffic:
    """Two clients for each key, which never retry. `targets` is a load balancer's rotation."""

    def __init__(self, http, targets):
        self.targets = targets
        self.responses = collections.defaultdict(list)
        self.failures = []
        self._http = http
        self._in_flight = collections.Counter()
        self._is_running = True

    @contextlib.asynccontextmanager
    async def running(self):
        async with asyncio.TaskGroup() as clients:
            for key in KEYS * 2:
                clients.create_task(self._send(key))
            yield
            self._is_running = False

    async def _send(self, key):
        for turn in itertools.count():
            if not self._is_running:
                return
            url = self.targets[turn % len(self.targets)]
            self._in_flight[url] += 1
            try:
                async with self._http.post(f"{url}/count/{key}", raise_for_status=True) as response:
                    self.responses[key].append(await response.json())
            except aiohttp.ClientError as error:
                self.failures.append(repr(error))
            self._in_flight[url] -= 1
            await asyncio.sleep(0.1)

    async def remove(self, url):
        """Take a server out of the rotation, and wait for its requests to end."""
        self.targets.remove(url)
        await until(lambda: not self._in_flight[url], within_s=60)

    async def wait_until_served(self):
        """Wait for three more responses for every key, and assert that no request has failed."""
        expected = {key: len(self.responses[key]) + 3 for key in KEYS}
        await until(
            lambda: all(len(self.responses[key]) >= expected[key] for key in KEYS), within_s=60
        )
        assert self.failures == []

    def owner_pids(self):
        return {responses[-1]["worker"] for responses in self.responses.values()}


def test_the_readme_example_adds_at_most_ten_lines(tmp_path):
    save_examples("README.md", tmp_path)
    lines = (tmp_path / "app.py").read_text().splitlines()
    # The README marks each line that sharding adds to a plain application with "# +".
    assert len([line for line in lines if "# +" in line]) <= 10
    assert not [line for line in lines if "# +" not in line and "shard" in line.lower()]


async def test_a_fleet_changes_under_traffic_without_a_failed_request(servers, http, monkeypatch):
    save_examples("README.md", servers.folder)
    monkeypatch.setattr("coordinator.demo.nodes.free_ports", free_ports)
    nodes = Nodes(servers.folder, servers.processes)
    ports = {"a": free_port(), "b": free_port()}
    traffic = Traffic(http, [])

    async def start(name):
        await servers.start_uvicorn(name, ports[name], "app:app", workers=2)
        traffic.targets.append(servers.urls[name])

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close_connections)
        operator = await stack.enter_async_context(Operator(nodes.urls))
        await nodes.start_all()
        servers.endpoints = ",".join(nodes.urls)
        # The balancer takes no load off an executor whose utilisation is below `quiet_mark`.
        policy = {"balancer": {"quiet_mark": 0.001}}  # this traffic is too light for the default
        await operator.create_namespace("counts", kind="open", policy=policy)
        await start("a")
        async with traffic.running():
            await traffic.wait_until_served()

            # Scale out: two servers with two workers each.
            await start("b")
            await until(lambda: len(traffic.owner_pids()) == 4, within_s=60)

            # Drain one worker.
            drained = (await operator.executors("counts"))[0].executor
            await operator.drain_executor("counts", drained, reason="test")
            await until(lambda: len(traffic.owner_pids()) == 3, within_s=60)
            await traffic.wait_until_served()
            await operator.undrain_executor("counts", drained)

            # Restart the servers one at a time.
            before = traffic.owner_pids()
            for name in ports:
                await traffic.remove(servers.urls[name])
                await servers.stop(name)
                await start(name)
                await traffic.wait_until_served()
            # Every key is now served by a new process.
            assert not before & traffic.owner_pids()

            # Kill the coordinator's leader.
            await nodes.kill(await nodes.wait_for_leader())
            async with http.post(f"{servers.urls['a']}/count/new") as response:
                assert response.status == 200
            await asyncio.sleep(11)  # a lease that was not renewed would have ended
            await traffic.wait_until_served()
        assert len(await operator.executors("counts")) == 4  # the replacements reused the names
        await asyncio.gather(*map(servers.stop, ports))

    assert traffic.failures == []
    for key, responses in traffic.responses.items():
        # A second owner would repeat a count, and a request that ran twice would skip one.
        counts = sorted(response["count"] for response in responses)
        assert counts == list(range(1, len(counts) + 1))
        assert saved_counts(servers.folder)[key] == len(counts)
    assert "Traceback" not in servers.read_log("a") + servers.read_log("b")


@pytest.mark.usefixtures("dev_node")
async def test_django_forwards_to_the_owner_and_takes_over_when_it_exits(servers, http):
    save_examples("docs/web.md", servers.folder)
    (servers.folder / "settings.py").write_text(
        'SECRET_KEY = "test"\nROOT_URLCONF = "urls"\nALLOWED_HOSTS = ["127.0.0.1"]\n'
    )
    responses = []
    for name in "ab":  # "b" has to forward
        app = "asgi:application"
        await servers.start_uvicorn(name, free_port(), app, DJANGO_SETTINGS_MODULE="settings")
        for method in ("GET", "POST"):
            async with http.request(method, f"{servers.urls[name]}/count/x", data="b") as response:
                responses.append(await response.json())
    owner = servers.processes.running["a"].pid
    assert responses == [{"count": count, "worker": owner} for count in (1, 2, 3, 4)]
    await servers.stop("a")
    async with http.get(f"{servers.urls['b']}/count/x") as response:
        # The Django example saves nothing, so the new owner counts from 1.
        assert await response.json() == {"count": 1, "worker": servers.processes.running["b"].pid}
    assert "Traceback" not in servers.read_log("a") + servers.read_log("b")


async def test_flask_under_gunicorn_routes_to_the_owner_and_survives_a_workers_exit(
    servers, dev_node, http
):
    port = free_port()
    settings = "python:shard_coordinator.examples.flask_counters"
    argv = ["gunicorn", "-c", settings, "--workers=2", f"--bind=127.0.0.1:{port}"]
    await servers.start("web", port, *argv, HOME=str(servers.folder))
    await wait_for_port(port)

    async def count(key):
        async with http.post(f"{servers.urls['web']}/counters/{key}") as response:
            assert response.status == 200
            number, owner = (await response.text()).split()
            return int(number), owner

    async def executors():
        return {view.executor for view in await dev_node.executors("counters")}

    async def has_two_workers():
        return len(await executors()) == 2

    # The example responds with the key's count and the name of the executor that owns it.
    await count("first")
    await until(has_two_workers, within_s=60)
    names = await executors()
    # Pin a key to each worker, named after it. All requests for the key must run there.
    for name in names:
        await dev_node.declare_shards("counters", [name])
        await dev_node.pin_shard("counters", name, name, reason="test")
        await until(functools.partial(has_moved, dev_node, name))
        results = await asyncio.gather(*(count(name) for _ in range(40)))
        assert sorted(results) == [(number, name) for number in range(1, 41)]
        await dev_node.unpin_shard("counters", name)

    servers.processes.send_signal("web", signal.SIGTTOU)  # one worker exits
    await until(lambda: "Worker exiting" in servers.read_log("web"), within_s=60)
    # Requests keep succeeding during the exit, and then all run on the remaining worker.
    while await has_two_workers():
        await asyncio.gather(*map(count, names))
    assert {owner for _, owner in await asyncio.gather(*map(count, names))} == await executors()
    await servers.stop("web")
    assert await executors() == set()
    assert "Traceback" not in servers.read_log("web")


async def has_moved(dev_node, name):
    """Whether the shard `name` has arrived on the executor of the same name."""
    shard = await dev_node.shard("counters", name)
    return shard.executor == name and shard.next is None


STREAMS = """
import asyncio
from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.service import build_app

app = build_app("w", [], asyncio.Event())
app.add_middleware(ShardMiddleware, namespace="streams", key="/k/{key}")
"""


@pytest.mark.usefixtures("dev_node")
async def test_open_streams_do_not_keep_a_server_from_exiting(servers, http):
    (servers.folder / "streams.py").write_text(STREAMS)
    streams, sockets = {}, {}
    for name in ("owner", "other"):
        await servers.start_uvicorn(name, free_port(), "streams:app")
        streams[name] = await http.get(f"{servers.urls[name]}/k/x/stream")
        sockets[name] = await http.ws_connect(f"{servers.urls[name]}/k/x/ws")
    for name in ("other", "owner"):
        assert not streams[name].content.is_eof()
        _, closed = await asyncio.gather(servers.stop(name), sockets[name].receive())
        # The WebSocket closes with 1012 (service restart), and the event stream ends cleanly.
        assert (closed.data, await streams[name].read()) == (1012, b"data: w\n\n")
        assert "Traceback" not in servers.read_log(name)


@pytest.mark.usefixtures("dev_node")
async def test_periodic_saves_survive_a_crash(servers, http):
    save_examples("README.md", servers.folder)
    save_examples("docs/web.md", servers.folder)
    app = servers.folder / "app.py"
    # Replace the README's `counting` with the one from docs/web.md, which saves periodically.
    app.write_text(app.read_text().replace("app = ", "from counting import counting\napp = "))
    await servers.start_uvicorn("a", free_port(), "app:app", workers=2)

    async def count():
        async with http.post(f"{servers.urls['a']}/count/x") as response:
            return await response.json()

    owner = (await count())["worker"]
    await until(lambda: saved_counts(servers.folder) == {"x": 1})
    os.kill(owner, signal.SIGKILL)
    # The two original workers have logged this, and the third is the replacement.
    await servers.wait_for_log("a", "Application startup complete", count=3)
    assert (await count())["count"] == 2
    await servers.stop("a")
    assert saved_counts(servers.folder) == {"x": 2}


async def test_periodic_saves_of_a_previous_owner_are_rejected(tmp_path, monkeypatch, caplog):
    save_examples("docs/web.md", tmp_path)
    monkeypatch.chdir(tmp_path)
    counting = contextlib.asynccontextmanager(runpy.run_path("counting.py")["counting"])
    key = "../" + "x" * 253  # the longest key, and unsafe as a file name
    old, new = (counting(types.SimpleNamespace(namespace="n", key=key, epoch=n)) for n in (1, 2))
    # The owner under epoch 1 pauses, while the owner under epoch 2 starts and saves a count of 5.
    paused = await old.__aenter__()
    async with new as counter:
        counter["count"] = 5
    # The old owner resumes. Both its periodic save and its final save are rejected.
    paused["count"] = 1
    await until(lambda: "cannot save" in caplog.text)
    with pytest.raises(FencedOut):
        await old.__aexit__(None, None, None)
    assert saved_counts(tmp_path) == {key: 5}


async def test_workers_read_tokens_and_the_ca_from_the_environment(servers, http, monkeypatch):
    save_examples("README.md", servers.folder)
    monkeypatch.setattr("coordinator.demo.nodes.free_ports", free_ports)
    # Write a token file for each role, and the node's list of their hashes.
    tables = ""
    for role in ("executor", "router"):
        token = generate_token()
        tables += f'[tokens.{role}]\nrole = "{role}"\nsha256 = "{hash_token(token).hex()}"\n'
        for name, text in {role: token, "tokens.toml": tables}.items():
            (servers.folder / name).touch(0o600)
            (servers.folder / name).write_text(text)
    extra = '[namespaces.counts]\nkind = "open"\npolicy = { lease_ttl_s = 5, initial_hold_s = 0 }\n'
    nodes = Nodes(
        servers.folder,
        servers.processes,
        size=1,
        has_tokens=True,
        has_tls=True,
        extra_settings=extra,
    )
    await nodes.start_all()
    # This closes only the harness's HTTP client. The node keeps running.
    await nodes.close_connections()
    servers.endpoints = nodes.urls[0]
    # A worker also looks up owners. With only the executor's token it fails, and names the remedy.
    variables = {"SHARDCTL_TOKEN_FILE": "executor", "SHARDCTL_CA_FILE": nodes.ca_file}
    with pytest.raises(RuntimeError, match="SHARDCTL_ROUTER_TOKEN_FILE"):
        await servers.start_uvicorn("wrong", free_port(), "app:app", **variables)
    # With both tokens, two servers share one counter.
    variables["SHARDCTL_ROUTER_TOKEN_FILE"] = "router"
    for count, name in enumerate("ab", 1):
        await servers.start_uvicorn(name, free_port(), "app:app", **variables)
        async with http.post(f"{servers.urls[name]}/count/x") as response:
            assert (await response.json())["count"] == count
