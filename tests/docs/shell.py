"""Types a page's `console` transcripts into one shell, and waits for the output that they show.

Background jobs write to the same terminal, so the lines may come in any order and among others.
"""

import asyncio
import contextlib
import os
import re
import signal
import sys
from collections import Counter
from pathlib import Path

from tests.docs.pages import ROOT
from tests.docs.transcripts import ANY_LINES, parse_transcript
from tests.ports import free_port_pair
from tests.waiting import until

WAIT_S = 60
END = "-- exit status"
# A reader repeats these commands until the cluster has caught up.
REPEATABLE = re.compile(r"shardctl \w+ (list|status)|curl .*/owner$")
VOLATILE = (
    (r"\b\d{16}\b", "EPOCH"),
    (r"d-[0-9a-f]{12}", "DRAIN"),
    (r'("address":"[^"]*",).*', r"\1"),  # the host, epoch and cursor of a lookup
    (r"^n\d +(leader|follower) +\S+ +yes .*", r"NODE \1"),
    (r"^\w ships tea", "CONSUMER ships tea"),
    (r"(?<= )0\.\d+(?= )", "LOAD"),
    # On a busy machine, any of the examples' tenants may move.
    (r"^(\w runs) (acme|globex|hooli|initech)", r"\1 TENANT"),
    (r"\s+", " "),
)


def transcripts(text):
    """Return each command of the page with its output."""
    return parse_transcript("".join(re.findall(r"```console\n(.*?)```", text, re.DOTALL)))


def free_port_mapper():
    """Return a function that replaces the three nodes' ports in a text with free ones."""
    ports = {}
    for api in (7070, 7170, 7270):
        ports[api] = free_port_pair()
        ports[api + 1] = ports[api] + 1

    def on_free_ports(text):
        return re.sub(r"(?<=:)7[012]7[01]\b", lambda match: str(ports[int(match[0])]), text)

    return on_free_ports


def write_node_configs(folder):
    """Copy the three nodes' settings, with free ports. Return a function that maps a text's too."""
    on_free_ports = free_port_mapper()
    (folder / "configs").mkdir()
    for path in (ROOT / "configs").glob("node-?.toml"):
        (folder / "configs" / path.name).write_text(on_free_ports(path.read_text()))
    return on_free_ports


def masked(lines):
    """Count the lines, without the values that differ between runs."""
    for pattern, replacement in VOLATILE:
        lines = [re.sub(pattern, replacement, line) for line in lines]
    return Counter(line.strip() for line in lines if line != ANY_LINES)


class Shell:
    def __init__(self, process, terminal):
        self._process, self._terminal = process, terminal

    def lines(self):
        """Everything that the shell and its jobs have printed."""
        return self._terminal.read_text().splitlines()

    async def run(self, command, expected=()):
        """Run a command, which must succeed, and wait until the expected lines have appeared."""
        first = len(self.lines())

        def is_printed():
            return masked(expected) <= masked(self.lines()[first:])

        async def repeat():
            return await self.exit_status(command) == 0 and is_printed()

        if REPEATABLE.match(command):
            await until(repeat, WAIT_S)
        else:
            assert await self.exit_status(command) == 0
            await until(is_printed, WAIT_S)

    async def exit_status(self, command):
        first = len(self.lines())
        self._process.stdin.write(f'{command}\necho "{END} $?"\n'.encode())
        (line,) = await until(lambda: [x for x in self.lines()[first:] if END in x], WAIT_S)
        return int(line.split()[-1])


@contextlib.asynccontextmanager
async def open_shell(folder, **variables):
    """Yield a shell in `folder`. Its jobs end with it, and its output is added to any error."""
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("SHARD")}
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    terminal = folder / "terminal.txt"
    with terminal.open("a") as output:
        process = await asyncio.create_subprocess_exec(
            "/bin/bash",
            cwd=folder,
            env=inherited | {"PATH": path, "PYTHONUNBUFFERED": "", **variables},
            stdin=asyncio.subprocess.PIPE,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield Shell(process, terminal)
    except Exception as error:
        error.add_note(terminal.read_text())
        raise
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()
