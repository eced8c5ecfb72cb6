"""Writes a benchmark's tables into their marked sections of docs/benchmarks.md."""

import os
import platform
from pathlib import Path
from textwrap import fill
from typing import Final

from bench.cli import Result
from coordinator import __version__

PAGE: Final = Path(__file__).parents[1] / "docs" / "benchmarks.md"
BEGIN: Final = "<!-- results: {} -->"
END: Final = "<!-- end of results -->"


def with_result(page: str, result: Result, command: str) -> str:
    """Return the page with each table, and a caption, between the markers of its section.

    Raises ValueError if a section has no markers.
    """
    caption = " ".join([f"{_describe_environment()}: `{command}`.", *result.notes])
    caption = fill(caption, 100, break_on_hyphens=False)
    for name, table in result.tables.items():
        before, begin, rest = page.partition(BEGIN.format(name))
        _, end, after = rest.partition(END)
        if not end:
            raise ValueError(f"{PAGE.name} lacks the markers {BEGIN.format(name)} and {END}")
        page = f"{before}{begin}\n{table.markdown()}\n\n{caption}\n\n{end}{after}"
    return page


def _describe_environment() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text(encoding="utf-8").splitlines() if cpuinfo.exists() else []
    models = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return (
        f"Version {__version__} on {os.cpu_count()} cores ({next(models, platform.machine())}),"
        f" Python {platform.python_version()}"
    )
