"""Measures the ASGI middleware:
Runs FastAPI under real uvicorn servers against the development node. `startup` times the first
request and reloads. `overhead` compares throughput with the bare application, and needs wrk. `skew`
compares balance and latency with nginx.
"""

import argparse
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import aiohttp

from bench.asgi import overhead, skew, startup
from bench.cli import Result, make_parser, run_benchmark
from tests.rig.results import Row, progress
from tests.rig.web_servers import run_servers

PARTS: Final = ("startup", "overhead", "skew")
NGINX: Final = shutil.which("nginx", path=f"{os.environ.get('PATH')}:/usr/sbin") or ""


async def measure(folder: Path, parts: list[str], args: argparse.Namespace) -> Result:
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
    return Result(rows)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("asgi", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}")
    parser.add_argument("--rounds", type=int, default=9, help="rounds of `overhead`")
    parser.add_argument("--settle", type=float, default=60.0, help="seconds for `skew` to balance")
    parser.add_argument("--seconds", type=float, default=30.0, help="seconds that `skew` measures")
    args = parser.parse_args(argv)
    parts = args.parts or list(PARTS)
    if unknown := set(parts) - set(PARTS):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    if args.rounds < 1 or args.seconds < 1:
        parser.error("--rounds and --seconds must be at least 1")
    for part, program, path in [("overhead", "wrk", shutil.which("wrk")), ("skew", "nginx", NGINX)]:
        if part in parts and not path:
            parser.error(f"{part} needs {program}; install it, or name the other parts")
    return run_benchmark(lambda folder: measure(folder, parts, args), as_json=args.json)
