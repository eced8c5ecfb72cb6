"""Parses and validates the lock file, offline.

`python -m tests.supply` uses this to compare the file with pyproject.toml, and to write a bill of
materials. The file pins every package of a server installation. Each entry has a version, an
optional environment marker, the hashes of its files, and a comment that names the packages that
require it:

    uvloop==0.23.0 ; sys_platform != 'win32'
        --hash=sha256:...
        # via shard-coordinator (pyproject.toml)

Backslashes join an entry's lines. If several packages require it, `# via` is followed by one
comment line for each.
"""

import re
import tomllib
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT: Final = Path(__file__).parents[2]
LOCK: Final = ROOT / "configs" / "requirements.lock"
EXTRAS: Final = ("server", "cli")
"""The extras that the container image and the deployment guide install."""
PROJECT: Final = "shard-coordinator"

_PIN_LINE: Final = re.compile(r"(?P<name>[\w.-]+)==(?P<version>[^\s;]+)\s*(?:;\s*(?P<marker>.+))?")
_HASH_LINE: Final = re.compile(r"--hash=sha256:(?P<digest>[0-9a-f]{64})")


@dataclass(frozen=True, slots=True)
class Pin:
    """A pinned package."""

    name: str
    version: str
    marker: str
    """The environment marker. Empty if the package is always installed."""
    hashes: tuple[str, ...]
    """SHA-256 of each file that may be installed."""
    via: tuple[str, ...]
    """The packages that require it, which may include this project."""


def parse_lock(text: str) -> list[Pin]:
    """Parse a lock file. Raises ValueError on an unrecognized line."""
    pins: list[Pin] = []
    for raw_line in text.splitlines():
        line = raw_line.removesuffix("\\").strip()
        is_comment = line.startswith("#")
        if not line or (is_comment and not pins):
            continue
        pin_match, hash_match = _PIN_LINE.fullmatch(line), _HASH_LINE.fullmatch(line)
        if pin_match:
            name = canonicalize_name(pin_match["name"])
            marker = pin_match["marker"] or ""
            pins.append(Pin(name, pin_match["version"], marker, hashes=(), via=()))
        elif hash_match and pins:
            pins[-1] = replace(pins[-1], hashes=(*pins[-1].hashes, hash_match["digest"]))
        elif is_comment:
            pins[-1] = replace(pins[-1], via=(*pins[-1].via, *_packages_named_in(line)))
        else:
            raise ValueError(f"neither a pin nor a hash: {line[:100]!r}")
    return pins


def _packages_named_in(comment: str) -> list[str]:
    """Return the package on one line of a `# via` comment. A bare `# via` names none."""
    text = comment.removeprefix("#").strip().removeprefix("via").strip()
    if text.startswith(PROJECT):  # followed by "(pyproject.toml)"
        return [PROJECT]
    is_package_name = len(text.split()) == 1
    return [canonicalize_name(text)] if is_package_name else []


def project_requirements(pyproject: Path = ROOT / "pyproject.toml") -> list[Requirement]:
    """Return the project's requirements, including those of `EXTRAS`."""
    project = tomllib.loads(pyproject.read_text())["project"]
    extras = project["optional-dependencies"]
    lines = list(project["dependencies"])
    for extra in EXTRAS:
        lines += extras[extra]
    return [Requirement(line) for line in lines]


def lock_problems(pins: Sequence[Pin], requirements: Sequence[Requirement]) -> list[str]:
    """List the ways in which the pins fail to match the project's requirements."""
    by_name = {pin.name: pin for pin in pins}
    direct_dependencies = {canonicalize_name(requirement.name) for requirement in requirements}
    problems: list[str] = []
    for locked in pins:
        problems += _pin_problems(locked, by_name, direct_dependencies)
    if len(by_name) != len(pins):
        problems.append("a package is pinned twice")
    for requirement in requirements:
        pin = by_name.get(canonicalize_name(requirement.name))
        if pin is None:
            problems.append(f"{requirement.name} is not pinned")
        elif not requirement.specifier.contains(pin.version, prereleases=True):
            problems.append(f"{pin.name} is {pin.version}, but {requirement} is required")
    return problems


def _pin_problems(
    pin: Pin, pinned: Container[str], direct_dependencies: Container[str]
) -> Iterator[str]:
    if not pin.hashes:
        yield f"{pin.name} has no hash"
    if not pin.via:
        yield f"no package requires {pin.name}"
    if PROJECT in pin.via and pin.name not in direct_dependencies:
        yield f"{pin.name} is no longer in pyproject.toml"
    for dependent in pin.via:
        if dependent != PROJECT and dependent not in pinned:
            yield f"{pin.name} is required by {dependent}, which is not pinned"
