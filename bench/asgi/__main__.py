"""Measures the ASGI middleware: `python -m bench.asgi [PART ...] [--json]`.

Runs FastAPI under real uvicorn servers against the development node. `startup` times the first
request and reloads. `overhead` compares throughput with the bare application, and needs wrk. `skew`
compares balance and latency with nginx. Exits with 0 only if the targets are met.
"""

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import aiohttp

from bench.asgi import overhead, skew, startup
from tests.rig.results import Bar, Row, machine, missed, progress, publish
from tests.rig.web_servers import run_servers

BARS: Final = {
    "startup": [Bar("first_request", 1.0), Bar("reload_stall", 1.0)],
    "overhead": [Bar("local_per_core_s", 0.85), Bar("forwarded_per_core_s", 0.35)],
    "skew": [],
}
NGINX: Final = shutil.which("nginx", path=f"{os.environ.get('PATH')}:/usr/sbin") or ""


async def measure(folder: Path, parts: list[str], args: argparse.Namespace) -> list[Row]:
    """Run the parts in turn. A response with an error status ends the run."""
    rows: list[Row] = []
    async with (
        run_servers(folder) as servers,
        aiohttp.ClientSession(
            raise_for_status=True, connector=aiohttp.TCPConnector(limit=0)
        ) as http,
    ):
        await servers.start_dev()
        for part in parts:
            progress(part)
            if part == "startup":
                rows += await startup.measure(servers, http)
            elif part == "overhead":
                rows += await overhead.measure(servers, http, args.rounds)
            else:
                rows += await skew.measure(
                    servers, http, NGINX, settle_s=args.settle, seconds=args.seconds
                )
    return rows


def main() -> int:
    """Run the benchmark, print the results and check the targets."""
    parser = argparse.ArgumentParser(prog="bench.asgi", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(BARS)}")
    parser.add_argument("--rounds", type=int, default=9, help="rounds of `overhead`")
    parser.add_argument("--settle", type=float, default=60.0, help="seconds for `skew` to balance")
    parser.add_argument("--seconds", type=float, default=30.0, help="seconds that `skew` measures")
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    args = parser.parse_args()
    parts = args.parts or list(BARS)
    if unknown := set(parts) - BARS.keys():
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    if args.rounds < 1 or args.seconds < 1:
        parser.error("--rounds and --seconds must be at least 1")
    for part, program, path in [("overhead", "wrk", shutil.which("wrk")), ("skew", "nginx", NGINX)]:
        if part in parts and not path:
            parser.error(f"{part} needs {program}; install it, or name the other parts")
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="bench-asgi-") as folder:
        rows = asyncio.run(measure(Path(folder), parts, args))
    faults = missed(rows, [bar for part in parts for bar in BARS[part]])
    summary: dict[str, object] = {
        "ok": not faults,
        **machine(),
        "missed": faults,
        "seconds": round(time.monotonic() - began, 1),
    }
    publish(rows, summary, as_json=args.json)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
