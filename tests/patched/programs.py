"""Programs that a library has patched: `python programs.py NAME PATCH ARGUMENT...`.

PATCH is `LIBRARY:WHEN`. The library patches the process before the kit's import (`first`), after it
(`imported`), or once the clients exist (`created`). Each program prints its result as JSON. The
working directory is that of the `certificates` fixture.
"""

import json
import os
import sys
import warnings


def patch(now):
    if now != WHEN:
        return
    warnings.simplefilter("ignore")  # about patching late, which is the point
    if LIBRARY == "truststore":
        import truststore

        truststore.inject_into_ssl()
    elif LIBRARY == "gevent":
        from gevent import monkey

        monkey.patch_ssl() if now == "created" else monkey.patch_all()
    elif LIBRARY == "eventlet":
        import eventlet

        eventlet.monkey_patch(**{"socket": True} if now == "created" else {})
    elif LIBRARY == "fallback":
        force_fallback(setattr)


def force_fallback(set_attribute):
    """Make aiohttp take every context for something else, as an unknown library might."""
    import types

    from aiohttp import connector

    stand_in = types.SimpleNamespace(**vars(connector.ssl))
    stand_in.SSLContext = type("Unrelated", (), {})
    set_attribute(connector, "ssl", stand_in)


def kit(loop, *urls):
    """Send a request to each server with each kind of `tls`. The token names the kind."""
    import ssl

    own = ssl.create_default_context(cafile="ours/ca.pem")
    patch("first")
    import asyncio

    import aiohttp

    from shard_coordinator import TlsFiles, errors
    from shard_coordinator.network import calls, transport
    from shard_coordinator.network.connection import Connection

    transport.CONNECT_TIMEOUT_S = 60
    patch("imported")
    kinds = {
        "file": TlsFiles("ours/ca.pem"),
        "certificate": TlsFiles("ours/ca.pem", "ours/client.pem", "ours/client.key"),
        "context": own,
        "system": None,
    }
    clients = [Connection(url, kind, tls=tls) for kind, tls in kinds.items() for url in urls]

    async def ask(client):
        async with client:
            try:
                await client.once(calls.holds(), timeout_s=60)
            except errors.ShardCoordinatorError as error:
                return str(error)

    async def main():
        patch("created")
        return [await ask(client) for client in clients]

    run = asyncio.run if loop == "asyncio" else __import__(loop).run
    return {"errors": [*filter(None, run(main()))], "aiohttp": aiohttp.__version__}


def links():
    """Open a link to the right worker and to one with another key."""
    patch("first")
    import asyncio

    from shard_coordinator.asgi.link.peers import PeerClient
    from shard_coordinator.asgi.link.server import PeerServer
    from shard_coordinator.link import peers, server, unix
    from shard_coordinator.link.addresses import WorkerAddress
    from shard_coordinator.link.identity import Credentials

    patch("imported")
    unix.HAS_UNIX_LINKS = False
    peers.CONNECT_TIMEOUT_S = server.CONNECT_TIMEOUT_S = 60
    proofs = []

    class Server(PeerServer):
        async def _check_caller(self, _wire, _name, proof):
            proofs.append(proof)
            return "", "no member"

    async def main():
        client, listener = PeerClient(Credentials()), Server(Credentials(), None, None, None)
        address = await listener.listen("127.0.0.1", 0)
        other = Credentials().address("127.0.0.1", WorkerAddress.parse(address).port)
        patch("created")
        received = []
        for target in (address, other):
            await client.probe(target, "caller")
            received.append(len(proofs))
            proofs.clear()
        await listener.close()
        return received

    return asyncio.run(main())


def databases(*urls):
    """Log in at each URL, and return the errors."""
    patch("first")
    from shard_coordinator.stored.database.databases import connect
    from shard_coordinator.stored.database.urls import find_database

    found = [*map(find_database, urls)]
    patch("imported")

    def log_in(database):
        try:
            connect(database, timeout_s=60).close()
        except Exception as error:  # noqa: BLE001 - the result
            return str(error)

    return [*map(log_in, found)]


def renewal(url):
    """Replace the client's certificate, which the system's CAs accompany, between two requests."""
    patch("first")
    import asyncio
    import shutil
    import tempfile

    from shard_coordinator import Operator, TlsFiles
    from shard_coordinator.network import tls_files

    patch("imported")
    tls_files.CHECK_INTERVAL_S = tls_files.SETTLE_S = 0.0

    def install(name, folder):
        return [shutil.copy(f"ours/{name}.{kind}", f"{folder}/{kind}") for kind in ("pem", "key")]

    async def main(folder):
        tls = TlsFiles(None, *install("client", folder))
        async with Operator(url, tls=tls, token="renewal", timeout_s=60) as operator:
            await operator.holds()
            install("renewed", folder)
            await operator.holds()

    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(folder))


def first_calls(url):
    """Make the first two blocking calls at once, in two greenlets."""
    from shard_coordinator import TlsFiles, blocking

    operator = blocking.Operator(url, tls=TlsFiles("ours/ca.pem"), token="first", timeout_s=60)
    patch("imported")
    import gevent

    calls = gevent.joinall([gevent.spawn(operator.holds) for _ in range(2)], raise_error=True)
    operator.close()
    return len(calls)


def sentry(*urls):
    """Report an error for each URL. Return the events that Sentry has with those, and without."""
    import asyncio

    import sentry_sdk
    from sentry_sdk.integrations.asyncio import AsyncioIntegration

    from shard_coordinator import Operator, errors
    from shard_coordinator.asgi.link.peers import PeerClient
    from shard_coordinator.link.identity import Credentials

    events, reported = [], []

    class Transport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    async def main():
        integrations = [AsyncioIntegration()]
        sentry_sdk.init("http://key@127.0.0.1/1", transport=Transport, integrations=integrations)
        for url in urls:
            async with Operator(url, token_file=os.environ["TOKEN_FILE"], timeout_s=1) as operator:
                try:
                    await operator.holds()
                except errors.ShardCoordinatorError:
                    sentry_sdk.capture_exception()
                    reported.append(events.pop())
        gone = Credentials().address("127.0.0.1", int(urls[0].rpartition(":")[2]))
        await PeerClient(Credentials()).probe(gone, "caller")

    asyncio.run(main())
    return {"reported": [*map(str, reported)], "others": [*map(str, events)]}


if __name__ == "__main__":
    LIBRARY, WHEN = sys.argv[2].split(":")
    print(json.dumps(globals()[sys.argv[1]](*sys.argv[3:])))  # noqa: T201 - the result
