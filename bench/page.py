"""Writes a benchmark's tables into bench/README.md.

That page has a pair of marker comments for each table. The text between them is replaced by the
table and a caption, which names the version, the machine and the command that was run.
"""

import os
import platform
from pathlib import Path
from textwrap import fill
from typing import Final

from bench.cli import Result
from coordinator import __version__

PAGE_PATH: Final = Path(__file__).with_name("README.md")
BEGIN_MARKER: Final = "<!-- results: {} -->"
END_MARKER: Final = "<!-- end of results -->"


def insert_tables(page: str, result: Result, command: str) -> str:
    """Return the page with each table, and a caption, between the markers of its section.

    Raises ValueError if a section has no markers.
    """
    caption = " ".join([f"{_describe_environment()}: `{command}`.", *result.notes])
    caption = fill(caption, width=100, break_on_hyphens=False)
    for name, table in result.tables.items():
        before, begin, rest = page.partition(BEGIN_MARKER.format(name))
        _, end, after = rest.partition(END_MARKER)
        if not end:
            raise ValueError(
                f"{PAGE_PATH.name} lacks the markers {BEGIN_MARKER.format(name)} and {END_MARKER}"
            )
        page = f"{before}{begin}\n{table.markdown()}\n\n{caption}\n\n{end}{after}"
    return page


def _describe_environment() -> str:
    return (
        f"Version {__version__} on {os.cpu_count()} cores ({_cpu_model()}),"
        f" Python {platform.python_version()}"
    )


def _cpu_model() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text(encoding="utf-8").splitlines() if cpuinfo.exists() else []
    for line in lines:
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()
