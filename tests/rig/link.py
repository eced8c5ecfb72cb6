"""Relays connections to a loopback port, so that they can be stalled or refused."""

import asyncio
import contextlib


class Link:
    """One worker's connections to a server, which a test can break."""

    def __init__(self, server_port: int) -> None:
        self.is_refusing = False
        self.is_passing = asyncio.Event()
        """While it is clear, bytes wait, as behind a firewall that drops packets."""
        self.is_passing.set()
        self._server_port = server_port
        self._writers: set[asyncio.StreamWriter] = set()
        self._dropped: set[asyncio.StreamWriter] = set()

    def drop(self) -> None:
        """Stall new connections, and let the open ones pass nothing even after a repair."""
        self._dropped |= self._writers
        self.is_passing.clear()

    def refuse(self) -> None:
        """Close all connections and refuse new ones, as a server does that shuts down."""
        self.is_refusing = True
        self.is_passing.set()
        for writer in self._writers:
            writer.close()

    def repair(self) -> None:
        self.is_refusing = False
        self.is_passing.set()

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.is_refusing:
            writer.close()
            return
        from_server, to_server = await asyncio.open_connection("127.0.0.1", self._server_port)
        await asyncio.gather(self._copy(reader, to_server), self._copy(from_server, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(65536):
                await self.is_passing.wait()
                if writer not in self._dropped:
                    writer.write(data)
        self._writers.discard(writer)
