"""Creates shards, by declarations and by lookups, until SIGTERM. Prints each routed key.

The compatibility tests run this program to check that an earlier release's operator and router keep
working. It runs in a copy of that release's source. Any error ends it. Its arguments are
a namespace and the nodes' URLs.
"""

import asyncio
import itertools
import signal
import sys

from shard_coordinator import Operator, Router
from tests.waiting import until

OWNER_TIMEOUT_S = 60


async def main(namespace, *urls):
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with Operator(urls) as operator, Router(urls, namespace=namespace) as router:
        for key in map(str, itertools.count()):
            if stop.is_set():
                return
            if int(key) % 2:
                await router.lookup(key, timeout_s=OWNER_TIMEOUT_S)
            else:
                await operator.declare_shards(namespace, [key])
            await until(lambda key=key: router.owner(key), OWNER_TIMEOUT_S)
            sys.stdout.write(f"{key}\n")
            sys.stdout.flush()
            await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
