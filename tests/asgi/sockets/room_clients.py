"""The clients of `room_programs.py`, which count the steps that the programs should have saved."""

import asyncio
import contextlib
import json
import random
from collections import Counter

import aiohttp

CONNECTION_ERRORS = (aiohttp.ClientError, ConnectionError, aiohttp.WSMessageTypeError)
FRAME_S = 0.02
LINE_MIN_S = 2


async def listen(socket):
    async with socket:
        async for _ in socket:
            pass


class RoomClients:
    def __init__(self, http, url, seed):
        self.http, self.url, self.rng = http, url, random.Random(f"{seed} programs")
        self.expected, self.closes = Counter(), Counter()

    async def draw(self, rooms):
        """Fill some of these rooms, and return the coroutines of their clients."""
        # With its own generator, so that the sizes below do not depend on the placement.
        presence, call, *games = random.Random(self.rng.random()).sample(rooms, 4)
        clients = await self.join(presence, "channels", self.rng.randrange(80, 100))
        for game in games:
            clients += await self.join(game, "ticker", self.rng.randrange(20, 30))
        return [
            *clients,
            self.ask(call, self.rng.uniform(4, 6)),
            self.speak(call, "audio", FRAME_S),
            *(self.speak(call, "chat", self.rng.uniform(LINE_MIN_S, 5)) for _ in range(10)),
        ]

    async def join(self, room, program, size):
        self.expected[program] += size
        url = self.url(f"{room}/{program}")
        sockets = await asyncio.gather(*(self.http.ws_connect(url) for _ in range(size)))
        return [*map(listen, sockets)]

    async def ask(self, room, seconds):
        """Keep the room in a slow message."""
        while True:
            with contextlib.suppress(*CONNECTION_ERRORS):
                async with self.http.ws_connect(self.url(f"{room}/assistant")) as socket:
                    while True:
                        await socket.send_str(str(seconds))
                        await socket.receive_str()
            await asyncio.sleep(0.1)

    async def speak(self, room, program, every_s):
        """Send while the socket looks open, and never resend."""
        while True:
            with contextlib.suppress(*CONNECTION_ERRORS):
                async with self.http.ws_connect(self.url(f"{room}/{program}")) as socket:
                    self.closes[program] += 1
                    listener = asyncio.create_task(listen(socket))
                    while not socket.closed:
                        await socket.send_str(program)
                        self.expected[program] += 1
                        await asyncio.wait({listener}, timeout=every_s)
            await asyncio.sleep(0.1)

    def losses(self, folder):
        """Return the number of each program's messages or clean-ups that no worker has saved."""
        saved = Counter()
        for line in (folder / "counts").read_text().splitlines():
            saved.update(json.loads(line))
        return {program: count - saved[program] for program, count in self.expected.items()}
