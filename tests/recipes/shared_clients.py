"""Real servers on loopback, and their clients as several tenants would share them.

A server's function yields its URL. A client's function yields `request`, which connects on first
use, and returns only if the client's background tasks are alive.
"""

import contextlib
import shutil
import signal
import socket

import pytest

from tests.client.fencing.servers import HOST, find_program, folder_and_port, running_server
from tests.ports import free_port
from tests.waiting import until


def _serving(folder, command, port, **options):
    return running_server(
        folder, command, lambda: socket.create_connection((HOST, port)), **options
    )


@contextlib.contextmanager
def nats_server():
    program = find_program("nats-server", "nats-server")
    with (
        folder_and_port() as (folder, port),
        _serving(folder, [program, "-a", HOST, "-p", str(port)], port),
    ):
        yield f"nats://{HOST}:{port}"


@contextlib.contextmanager
def rabbitmq_server():
    # Debian's command in the path is a wrapper for the system's own instance.
    program = find_program("/usr/lib/rabbitmq/bin/rabbitmq-server", "rabbitmq-server")
    with folder_and_port(setup="[].") as (folder, port):
        epmd_port = free_port()
        epmd = [find_program("epmd", "erlang-base"), "-address", HOST, "-port", str(epmd_port)]
        settings = {
            "NODENAME": "test@localhost",
            "NODE_IP_ADDRESS": HOST,
            "NODE_PORT": port,
            "DIST_PORT": free_port(),
            "MNESIA_BASE": folder,
            "LOG_BASE": folder,
            "ENABLED_PLUGINS_FILE": folder / "setup",
            "CONFIG_FILE": folder / "none",
            "CONF_ENV_FILE": folder / "none",
            "SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
        }
        command = [
            "env",
            f"HOME={folder}",
            f"ERL_EPMD_PORT={epmd_port}",
            f"ERL_EPMD_ADDRESS={HOST}",
        ]
        command += [f"RABBITMQ_{name}={value}" for name, value in settings.items()]
        with (
            _serving(folder, epmd, epmd_port),
            _serving(folder, [*command, program], port, stop_signal=signal.SIGTERM),
        ):
            yield f"amqp://guest:guest@{HOST}:{port}/"


@contextlib.contextmanager
def mongodb_server():
    program = shutil.which("mongod") or pytest.skip("needs mongod (conda-forge package mongodb)")
    with folder_and_port() as (folder, port):
        options = f"--dbpath . --bind_ip {HOST} --port {port} --nounixsocket"
        # It may be installed where only root can read it.
        with _serving(folder, [program, *options.split()], port, drops_root=False):
            yield f"mongodb://{HOST}:{port}"


@contextlib.asynccontextmanager
async def nats_client(url):
    """Its reader of responses starts at the first request, not when it connects."""
    import nats

    async def respond(message):
        await message.respond(message.data)

    async def request():
        assert (await client.request("echo", b"ping", timeout=60)).data == b"ping"

    async with await nats.connect(url) as client:
        await client.subscribe("echo", cb=respond)
        yield request


@contextlib.asynccontextmanager
async def aio_pika_client(url):
    """Its pool opens a channel, with a reader, for the first tenant that needs one."""
    import aio_pika
    from aio_pika.pool import Pool

    async def open_channel():
        return await connection.channel()

    async def request():
        async with channels.acquire() as channel:  # returns once the server has confirmed it
            await channel.default_exchange.publish(aio_pika.Message(b"ping"), "q", mandatory=False)

    async with await aio_pika.connect(url) as connection:
        channels = Pool(open_channel, max_size=1)
        yield request


@contextlib.asynccontextmanager
async def pymongo_client(url):
    """Its monitors start at the first command. Without them, it would not notice a failover."""
    from pymongo import AsyncMongoClient

    def checked_at():
        (server,) = client.topology_description.server_descriptions().values()
        return server.last_update_time

    async def request():
        await client.test.jobs.insert_one({})
        earlier = checked_at()
        await until(lambda: checked_at() > earlier, within_s=60)

    async with AsyncMongoClient(url, heartbeatFrequencyMS=500) as client:
        yield request
