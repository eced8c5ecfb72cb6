"""Parses the commands of a page, and the output that it shows for them."""

from typing import NamedTuple

ANY_LINES = "…"
"""In a transcript, this stands for any number of lines."""


class Example(NamedTuple):
    command: str
    output: list[str]


def parse_transcript(block: str) -> list[Example]:
    examples: list[Example] = []
    for line in block.splitlines():
        if line.startswith("$ "):
            examples.append(Example(line.removeprefix("$ "), output=[]))
        else:
            examples[-1].output.append(line)
    return examples
