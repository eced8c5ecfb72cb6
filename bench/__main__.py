"""Runs a benchmark: `python -m bench NAME [OPTIONS]`. Each lists its options with `--help`."""

import argparse
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Final

COMMANDS: Final = {
    "all": ("bench.suite", "run the benchmarks that need no data, and update docs/benchmarks.md"),
    "balance": ("bench.balance.command", "balance quality on load snapshots"),
    "capacity": ("bench.capacity.command", "CPU use at rest, and the largest fleet"),
    "ceilings": ("bench.ceilings", "balance quality under a memory ceiling"),
    "failover": ("bench.failover", "the write outage when the leader is lost"),
    "fanout": ("bench.fanout.command", "the time until all routers see a change"),
    "fleet": ("bench.fleet.command", "recovery with default settings, in virtual time"),
    "mergify": ("bench.mergify", "balance quality with single-core processes"),
    "moves": ("bench.moves", "how long a moving shard is unavailable"),
    "peers": ("bench.peers.command", "heartbeats, notifications and moves beside etcd and Redis"),
    "replay": ("bench.replay.command", "balance quality under changing load"),
    "scale": ("bench.scale.command", "time, memory and stalls with up to a million shards"),
    "soak": ("bench.soak.command", "memory growth under churn"),
    "web": ("bench.web.command", "the README's counter beside the same application on Redis"),
    "writes": ("bench.writes", "HTTP writes beside etcd"),
}
"""The module and summary of each command. Modules are imported on use: some need extras."""


def main(argv: Sequence[str]) -> int:
    """Pass the options to the named command and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description=__doc__,
        epilog="\n".join(f"{name:10} {summary}" for name, (_, summary) in COMMANDS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", choices=COMMANDS, metavar="NAME", help="listed below")
    module, _ = COMMANDS[parser.parse_args(argv[:1]).name]
    return int(import_module(module).main(argv[1:]))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
