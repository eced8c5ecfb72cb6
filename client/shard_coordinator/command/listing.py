"""Runs the command of `--shards-from`, and reads its output as keys and versions."""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
from typing import Final

from shard_coordinator._support.user_code.child_processes import kits_own_child

_Row = tuple[str | None, str | None]  # a key and its version

_NULLS: Final = frozenset({"NULL", "null", r"\N"})
_BORDER: Final = re.compile(r"[-+|= \u2500-\u257f]{2,}")
_BORDER_LINES_MAX: Final = 3  # a table has a border above or below its header
_ROW_COUNT: Final = re.compile(r"\(\d+ rows?\)")
_OUTPUT_BYTES_MAX: Final = 256 << 20  # a million keys of the greatest length
_STAGE_FAILED: Final = 199
# Unlike `pipefail`, this tells an earlier stage from the last, and allows the SIGPIPE of `| head`.
_CHECK_STAGES: Final = f"""

set -- "$?" "${{PIPESTATUS[@]}}"
[ "$1" = 0 ] || exit "$1"
for status; do [ "$status" = 0 ] || [ "$status" = 141 ] || exit {_STAGE_FAILED}; done
"""


class ListingCommand:
    """A shell command that prints keys. Errors omit its text, which may contain a password."""

    def __init__(self, shell_command: str) -> None:
        self._text: Final = shell_command
        self._bash: Final = shutil.which("bash") if "|" in shell_command else None
        self._output = b""
        self._rows: list[_Row] = []

    async def __call__(self) -> list[_Row]:
        """Run the command, and return its rows."""
        output, status = await self._run()
        has_failed_stage = self._bash is not None and status == _STAGE_FAILED
        if status and not has_failed_stage:
            raise ChildProcessError(f"--shards-from exited with status {status}")
        rows = self._rows
        if output != self._output:
            rows = await asyncio.to_thread(parse_output, output, self._text)
        # Some stages fail routinely, as `grep` does without a match, so keys may still be added.
        if has_failed_stage and (not rows or dict(self._rows).keys() - dict(rows).keys()):
            raise ChildProcessError("a command in the pipeline of --shards-from failed")
        self._output, self._rows = output, rows
        return rows

    async def _run(self) -> tuple[bytes, int]:
        arguments = ["/bin/sh", "-c", self._text]
        if self._bash is not None:
            is_dash = os.path.realpath("/bin/sh").endswith("dash")  # noqa: ASYNC240 - one link
            echo = "-O" if is_dash else "+O"  # whether `echo` expands \n
            arguments = [self._bash, "--posix", echo, "xpg_echo", "-c", self._text + _CHECK_STAGES]
        with kits_own_child():
            process = await asyncio.create_subprocess_exec(
                *arguments, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
            )
        try:
            return await _read_output(process), await process.wait()
        except (asyncio.CancelledError, ValueError):
            with contextlib.suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            with contextlib.suppress(TimeoutError):  # a process outside the group has the pipe
                await asyncio.wait_for(process.communicate(), 0.5)
            raise


async def _read_output(process: asyncio.subprocess.Process) -> bytes:
    output = bytearray()
    while process.stdout is not None and (chunk := await process.stdout.read(1 << 20)):
        output += chunk
        if len(output) > _OUTPUT_BYTES_MAX:
            raise ValueError(f"--shards-from printed more than {_OUTPUT_BYTES_MAX >> 20} MiB")
    return bytes(output)


def parse_output(output: bytes, shell_command: str) -> list[_Row]:
    """Read lines of a key, and an optional version after a tab. Raises ValueError for a table."""
    is_utf16 = output.startswith((b"\xff\xfe", b"\xfe\xff"))
    try:
        text = output.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError as error:
        number = output.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {number} of --shards-from is not UTF-8") from None
    lines = [line for line in map(str.strip, text.replace("\r", "\n").split("\n")) if line]
    if lines and (decoration := _find_decoration(lines, shell_command)):
        raise ValueError(
            f"--shards-from printed a table, with the line {decoration[:40]!r}; print only rows,"
            " as with `psql -XqAt`, `mysql -NB` or `sqlite3 -tabs -noheader`"
        )
    return [_parse_line(line) for line in lines]


def _parse_line(line: str) -> _Row:
    key, _, version = line.partition("\t")
    key = key.rstrip()
    return None if key in _NULLS else key, version or None


def _find_decoration(lines: list[str], shell_command: str) -> str | None:
    """Return a line that is a table's border, row count or header."""
    for line in lines[:_BORDER_LINES_MAX]:
        if _BORDER.fullmatch(line):
            return line
    if _ROW_COUNT.fullmatch(lines[-1]):
        return lines[-1]
    name = re.split(r"[\t|,]", lines[0])[0]
    selects_name = rf"(?i)\bselect\s+(distinct\s+)?(\w+\.)?{re.escape(name)}(,|\s+from\b)"
    if name.isidentifier() and re.search(selects_name, shell_command):
        return lines[0]
    return None
