"""Types the HTTP tutorial into a shell in an empty folder, and checks the output that it shows."""

import re

import pytest

from tests.docs.pages import ROOT, markdown_nodes
from tests.docs.shell import WAIT_S, free_port_mapper, open_shell
from tests.docs.transcripts import parse_transcript
from tests.waiting import until

PAGE = ROOT / "docs/http-tutorial.md"
# A reader repeats these until the cluster has caught up.
READS = ("api GET /", "api GET $NS/", "cat ", "loads", "owners")


async def check_command(shell, command, expected):
    """Run a command. Its output must have the expected lines, in which `…` matches any text."""
    pattern = ".*".join(map(re.escape, "\n".join(expected).split("…")))

    async def is_as_shown():
        first = len(shell.lines())
        status = await shell.exit_status(command)
        output = "\n".join(shell.lines()[first:])
        return status == 0 and (not expected or re.search(f"(?m)^{pattern}$", output))

    if command.startswith(READS):
        await until(is_as_shown, WAIT_S)
    else:
        assert await is_as_shown(), command


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_the_http_tutorial_prints_what_it_shows(tmp_path):
    text = free_port_mapper()(PAGE.read_text())
    async with open_shell(tmp_path) as shell:
        for block in markdown_nodes(text, "fence"):
            if block.info == "bash":
                await shell.run(block.content)
            else:
                for command, expected in parse_transcript(block.content):
                    await check_command(shell, command, expected)
    for node in ("n1", "n2", "n3"):
        assert "Traceback" not in (tmp_path / f"{node}.log").read_text()
