"""The first service of docs/web/web.md, `app.py`, under real uvicorn processes.

The example counts requests per key. `POST /count/KEY` returns the count and, as "worker", the PID
of the worker process. It saves the counts to `counts.db`.

`servers` starts and stops web server processes by name, in `servers.folder`. `Nodes` runs
coordinator nodes as processes, three by default.
"""

import asyncio
import collections
import contextlib
import itertools

import aiohttp
import pytest

from coordinator.api.auth.tokens import generate_token, hash_token
from shard_coordinator import Operator
from tests.asgi.examples import read_saved_counts, write_examples
from tests.ports import free_port
from tests.rig.nodes import Nodes
from tests.rig.web_servers import Servers
from tests.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(240),
]


KEYS = [f"key-{number}" for number in range(12)]


class Traffic:
    """Two clients for each key, which never retry and take the URLs in `rotation` in turn."""

    def __init__(self, http):
        self.rotation = []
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
            url = self.rotation[turn % len(self.rotation)]
            self._in_flight[url] += 1
            try:
                async with self._http.post(f"{url}/count/{key}", raise_for_status=True) as response:
                    self.responses[key].append(await response.json())
            except aiohttp.ClientError as error:
                self.failures.append(repr(error))
            self._in_flight[url] -= 1
            await asyncio.sleep(0.1)

    async def remove_from_rotation(self, url):
        """Also waits for the server's requests to end."""
        self.rotation.remove(url)
        await until(lambda: not self._in_flight[url], within_s=60)

    async def assert_all_keys_are_served(self):
        """Wait for three more responses for every key, and assert that no request has failed."""
        expected = {key: len(self.responses[key]) + 3 for key in KEYS}
        await until(
            lambda: all(len(self.responses[key]) >= expected[key] for key in KEYS), within_s=60
        )
        assert self.failures == []

    def owner_pids(self):
        return {responses[-1]["worker"] for responses in self.responses.values()}


def test_the_first_service_adds_at_most_ten_lines(tmp_path):
    write_examples("docs/web/web.md", tmp_path)
    lines = (tmp_path / "app.py").read_text().splitlines()
    # The page marks each line that sharding adds to a plain application with "# +".
    assert len([line for line in lines if "# +" in line]) <= 10
    assert not [line for line in lines if "# +" not in line and "shard" in line.lower()]


async def test_no_request_fails_during_a_scale_out_drain_restart_and_election(
    servers: Servers, http
):
    write_examples("docs/web/web.md", servers.folder)
    nodes = Nodes(servers.folder, servers.processes)
    ports = {"a": free_port(), "b": free_port()}
    traffic = Traffic(http)

    async def start_server(name):
        await servers.start_uvicorn(name, ports[name], "app:app", workers=2)
        traffic.rotation.append(servers.urls[name])

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close_connections)
        operator = await stack.enter_async_context(Operator(nodes.urls))
        await nodes.start_all()
        servers.endpoints = ",".join(nodes.urls)
        # The balancer takes no load off an executor whose utilisation is below `quiet_mark`.
        policy = {"balancer": {"quiet_mark": 0.001}}  # this traffic is too light for the default
        await operator.create_namespace("counts", kind="open", policy=policy)
        await start_server("a")
        async with traffic.running():
            await traffic.assert_all_keys_are_served()

            # Scale out: two servers with two workers each.
            await start_server("b")
            await until(lambda: len(traffic.owner_pids()) == 4, within_s=60)

            # Drain one worker.
            drained = (await operator.executors("counts"))[0].executor
            await operator.drain_executor("counts", drained, reason="test")
            await until(lambda: len(traffic.owner_pids()) == 3, within_s=60)
            await traffic.assert_all_keys_are_served()
            await operator.undrain_executor("counts", drained)

            # Restart the servers one at a time.
            before = traffic.owner_pids()
            for name in ports:
                await traffic.remove_from_rotation(servers.urls[name])
                await servers.stop(name)
                await start_server(name)
                await traffic.assert_all_keys_are_served()
            # Every key is now served by a new process.
            assert not before & traffic.owner_pids()

            # Kill the coordinator's leader. A request for a new key needs its successor.
            await nodes.kill(await nodes.wait_for_leader())
            async with http.post(f"{servers.urls['a']}/count/new") as response:
                assert response.status == 200
            await asyncio.sleep(11)  # a lease that was not renewed would have ended
            await traffic.assert_all_keys_are_served()
        assert len(await operator.executors("counts")) == 4  # the replacements reused the names
        await asyncio.gather(*map(servers.stop, ports))

    assert traffic.failures == []
    for key, responses in traffic.responses.items():
        # A second owner would repeat a count, and a request that ran twice would skip one.
        counts = sorted(response["count"] for response in responses)
        assert counts == list(range(1, len(counts) + 1))
        assert read_saved_counts(servers.folder)[key] == len(counts)
    assert "Traceback" not in servers.read_log("a") + servers.read_log("b")


def write_token_files(folder, roles):
    """Write a token to a file named after each role, and their hashes to the node's tokens file."""
    tables = ""
    for role in roles:
        token = generate_token()
        (folder / role).touch(0o600)
        (folder / role).write_text(token)
        tables += f'[tokens.{role}]\nrole = "{role}"\nsha256 = "{hash_token(token).hex()}"\n'
    (folder / "tokens.toml").touch(0o600)
    (folder / "tokens.toml").write_text(tables)


async def test_workers_read_tokens_and_the_ca_from_the_environment(servers: Servers, http):
    write_examples("docs/web/web.md", servers.folder)
    write_token_files(servers.folder, roles=["executor", "router"])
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
    await nodes.close_connections()  # closes only the test's connections; the node keeps running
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
