"""Runs the command of `--shards-from`, and reads its output as keys and versions."""

import asyncio
import contextlib
import logging
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from typing import Final

from shard_coordinator._support.parsing.keys import find_table_line
from shard_coordinator._support.parsing.text import MARK_PROBLEM, decode_text, find_marked, line_of
from shard_coordinator._support.user_code.child_processes import kits_own_child

_log: Final = logging.getLogger("shard_coordinator.command")

_Failure = tuple[int, int]  # the number of a pipeline's stage, and its exit status
_Row = tuple[str | None, str | None]  # a key and its version

_NULLS: Final = frozenset({"", "NULL", "null", r"\N"})
_OUTPUT_BYTES_MAX: Final = 256 << 20  # a million keys of the greatest length
_COLUMN_NAME: Final = re.compile(r"(?i)(\w+_)?(id|key|name|slug)s?|tenants")
# Unlike `pipefail`, this tells the stages apart.
_PRINT_STATUSES: Final = r"""

set -- "$?" "${PIPESTATUS[@]}"
[ "$1" = 0 ] || exit "$1"
shift; IFS=' '; printf '\0statuses %s\0' "$*"
"""
_STATUSES: Final = re.compile(rb"\0statuses ([\d ]+)\0")
_SUCCESSES: Final = (0, 141)  # `| head` ends the stage before it with SIGPIPE


class ListingCommand:
    """A shell command that prints keys. Errors omit its text, which may contain a password."""

    def __init__(self, shell_command: str) -> None:
        self._text: Final = shell_command
        self._bash: Final = shutil.which("bash") if "|" in shell_command else None
        self._output = b""
        self._rows: list[_Row] = []
        self._listed: list[_Row] = []  # the last result
        self._routine: set[_Failure] | None = None  # what has failed in every accepted read
        self._warnings: Final[set[str]] = set()

    async def __call__(self) -> list[_Row]:
        """Run the command, and return its rows."""
        output, status = await self._run()
        if status:
            raise ChildProcessError(f"--shards-from exited with status {status}")
        output, failures = _split_failures(output)
        is_repeated = output == self._output
        if not is_repeated:
            self._rows, self._output = await asyncio.to_thread(self._parse, output), output
        # A stage that has always failed, as `grep` does without a match, is no sign of trouble.
        unusual = failures - (self._routine or set())
        if not unusual or (self._rows and dict(self._listed).keys() <= dict(self._rows).keys()):
            self._routine = failures if self._routine is None else failures & self._routine
            self._listed = self._rows
            return self._listed
        # Remove no key, but follow other changes. Output that was cut off rarely repeats.
        merged = dict(self._listed) | dict(self._rows)
        if is_repeated and merged != dict(self._listed):
            self._listed = list(merged.items())
            return self._listed
        stage, status = min(unusual)
        raise ChildProcessError(
            f"command {stage} in the pipeline of --shards-from exited with status {status}, so no"
            " key is removed; if that is normal, write `(COMMAND || true)`"
        )

    def _parse(self, output: bytes) -> list[_Row]:
        rows = parse_output(output, self._text)
        for key, hint in _suspect_keys([key for key, _ in rows if key]):
            if hint not in self._warnings:
                self._warnings.add(hint)
                _log.warning("listed_key_suspect key=%r hint=%r", key, hint)
        return rows

    async def _run(self) -> tuple[bytes, int]:
        arguments = ["/bin/sh", "-c", self._text]
        if self._bash is not None:
            is_dash = os.path.realpath("/bin/sh").endswith("dash")  # noqa: ASYNC240 - one link
            echo = "-O" if is_dash else "+O"  # whether `echo` expands \n
            script = self._text + _PRINT_STATUSES
            arguments = [self._bash, "--posix", echo, "xpg_echo", "-c", script]
        with kits_own_child():
            process = await asyncio.create_subprocess_exec(
                *arguments, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
            )
        try:
            return await _read_output(process), await process.wait()
        except asyncio.CancelledError, ValueError:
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


def _split_failures(output: bytes) -> tuple[bytes, set[_Failure]]:
    """Separate the command's own output from what `_PRINT_STATUSES` has added."""
    if (printed := _STATUSES.search(output)) is None:
        return output, set()
    statuses = enumerate(map(int, printed[1].split()), start=1)
    failures = {(stage, status) for stage, status in statuses if status not in _SUCCESSES}
    return output[: printed.start()] + output[printed.end() :], failures


def parse_output(output: bytes, shell_command: str) -> list[_Row]:
    """Read lines of a key, and an optional version after a tab. Raises ValueError for a table."""
    try:
        text = decode_text(output)
    except UnicodeDecodeError as error:
        raise ValueError(f"line {line_of(error)} of --shards-from is not UTF-8") from None
    printed = text.replace("\r\n", "\n").replace("\r", "\n").split("\n")
    if number := find_marked(printed):
        _log.warning("listed_key_skipped hint=line %d of --shards-from %s", number, MARK_PROBLEM)
    lines = _without_indents(printed)
    if numbers := [number for number, line in enumerate(lines, 1) if line and not _has_key(line)]:
        _log.warning(
            "listed_key_skipped hint=line %d of --shards-from has no key before its tab; if it is"
            " an indented key, remove the tab (lines like this: %d)",
            numbers[0],
            len(numbers),
        )
    with_key = [line.lstrip() for line in lines if _has_key(line)]
    if with_key and (decoration := _find_decoration(with_key, shell_command)):
        raise ValueError(
            f"--shards-from printed a table, with the line {decoration[:40]!r}; print only rows,"
            " as with `psql -XqAt`, `mysql -NB` or `sqlite3 -tabs -noheader`"
        )
    return [_parse_line(line) for line in lines if line]


def _without_indents(lines: list[str]) -> list[str]:
    """A row whose key is NULL also begins with a tab, but it has no more tabs than other rows."""
    tabs = max((line.count("\t") for line in lines if _has_key(line)), default=0)
    return [line.strip() if line.count("\t") > tabs else line.rstrip() for line in lines]


def _has_key(line: str) -> bool:
    return bool(line.partition("\t")[0].strip())


def _parse_line(line: str) -> _Row:
    key, _, version = line.partition("\t")
    key = key.strip()
    return None if key in _NULLS or find_marked([key]) else key, version or None


def _find_decoration(lines: list[str], shell_command: str) -> str | None:
    """Return a line that is a table's border, row count or header."""
    if line := find_table_line(lines):
        return line
    name = re.split(r"[\t|,]", lines[0])[0]
    selects_name = rf"(?i)\bselect\s+(distinct\s+)?(\w+\.)?{re.escape(name)}(,|\s+from\b)"
    if name.isidentifier() and re.search(selects_name, shell_command):
        return lines[0]
    return None


def _suspect_keys(keys: list[str]) -> Iterator[tuple[str, str]]:
    """Yield a key and a hint for each sign that the lines are not meant as keys."""
    if not keys:
        return
    first, *others = keys
    for separator in ("|", ",", ";", "  "):
        if all(separator in key for key in keys):
            yield first, f"{separator!r} is part of each key; put a tab before a version"
    if quoted := next((key for key in keys if key[0] in "\"'" and key[0] in key[1:]), None):
        yield quoted, "the quotes are part of the key; print raw text, as with `jq -r`"
    if others and _is_title(first, others):
        yield first, "the first line is a key too; if it is a title, do not print it"


def _is_title(first: str, others: list[str]) -> bool:
    if _COLUMN_NAME.fullmatch(first) or first.endswith(":") or first.startswith("# "):
        return True
    if " " in first:
        return not any(" " in key for key in others)
    if first.isupper():
        return not any(map(str.isupper, others))
    return not first.isdigit() and all(map(str.isdigit, others))
