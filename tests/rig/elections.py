"""Checks the node logs for terms with more than one leader.

Raft must never elect two leaders in one term. The system tests, the soak test and the benchmarks
run nodes as subprocesses with one log file each, and make this check on those files.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

ELECTED: Final = re.compile(r"leader_elected node=(\S+) term=(\d+)")


def leaders_by_term(folder: Path, names: Iterable[str]) -> dict[int, set[str]]:
    """Return the leaders of each term according to `folder/NAME.log`."""
    leaders: dict[int, set[str]] = {}
    for name in names:
        log = (folder / f"{name}.log").read_text(errors="replace")
        for leader, term in ELECTED.findall(log):
            leaders.setdefault(int(term), set()).add(leader)
    return leaders


def election_conflicts(folder: Path, names: Iterable[str]) -> list[str]:
    """Return a message for each term with more than one leader."""
    return [
        f"term {term} had {len(nodes)} leaders: {', '.join(sorted(nodes))}"
        for term, nodes in sorted(leaders_by_term(folder, names).items())
        if len(nodes) > 1
    ]
