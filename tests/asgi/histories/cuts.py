"""A proxy for PostgreSQL that cuts connections around a `SqlStore`'s writes."""

import asyncio
import contextlib
import re

_PREPARED_WRITE = re.compile(rb"PREPARE (\w+) AS INSERT INTO shard_state ")
_LATE_S = 0.3


class CuttingProxy:
    """`choose()` returns None for each write, or when to cut it: "before", "late" or "after".

    A late write reaches the server after its client has seen the cut.
    """

    def __init__(self, login):
        self.login, self.choose, self.count = login, lambda: None, 0

    @contextlib.asynccontextmanager
    async def serving(self):
        """Yield the proxy's port."""
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        with contextlib.closing(server):
            yield server.sockets[0].getsockname()[1]

    async def _serve(self, from_client, to_client):
        async def pass_results():
            with contextlib.suppress(OSError), contextlib.closing(to_client):
                while (data := await from_server.read(1 << 20)) and cut is None:
                    to_client.write(data)

        from_server, to_server = await asyncio.open_connection(
            self.login["host"], self.login["port"]
        )
        cut, writes, results = None, set(), asyncio.create_task(pass_results())
        with contextlib.suppress(OSError), contextlib.closing(to_server):
            while cut is None and (data := await from_client.read(1 << 20)):
                writes.update(b"EXECUTE " + name for name in _PREPARED_WRITE.findall(data))
                cut = self.choose() if any(write in data for write in writes) else None
                self.count += cut is not None
                if cut in {"before", "late"}:
                    to_client.close()
                    await asyncio.sleep(_LATE_S)
                if cut != "before":
                    to_server.write(data)
            if cut in {"late", "after"}:
                await results
        await results
