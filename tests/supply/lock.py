"""Parses and validates the lock file, offline.

The file pins every package of a server installation to one version and its file hashes.
"""

import re
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT: Final = Path(__file__).parents[2]
LOCK: Final = ROOT / "configs" / "requirements.lock"
EXTRAS: Final = ("server", "cli")
"""The extras that the container image and the deployment guide install."""
PROJECT: Final = "shard-coordinator"

_PIN: Final = re.compile(r"([A-Za-z0-9._-]+)==([^\s;\\]+)\s*(?:;\s*([^\\]+?))?\s*(?:\\)?$")
_HASH: Final = re.compile(r"--hash=sha256:([0-9a-f]{64})")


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


def read(text: str) -> list[Pin]:
    """Parse a lock file. Raises ValueError on an unrecognized line."""
    pins: list[Pin] = []
    name = version = marker = ""
    hashes: list[str] = []
    via: list[str] = []

    def finish() -> None:
        if name:
            pins.append(Pin(name, version, marker, tuple(hashes), tuple(via)))
        hashes.clear()
        via.clear()

    for line in text.splitlines():
        bare = line.strip()
        if match := _PIN.fullmatch(bare):
            finish()
            name, version = canonicalize_name(match[1]), match[2]
            marker = match[3] or ""
        elif match := _HASH.match(bare):
            hashes.append(match[1])
        elif bare.startswith("#"):
            via += _required_by(bare)
        elif bare:
            raise ValueError(f"neither a pin nor a hash: {bare[:100]!r}")
    finish()
    return pins


def _required_by(comment: str) -> Iterator[str]:
    """Yield the package that a line of a `# via` comment names, if it names one."""
    text = comment.removeprefix("#").strip().removeprefix("via").strip()
    if text.startswith(PROJECT):
        yield PROJECT
    elif text and " " not in text:
        yield canonicalize_name(text)


def project_requirements(pyproject: Path = ROOT / "pyproject.toml") -> list[Requirement]:
    """Return the project's requirements, including those of `EXTRAS`."""
    project = tomllib.loads(pyproject.read_text())["project"]
    extras = project["optional-dependencies"]
    lines = [*project["dependencies"], *(line for extra in EXTRAS for line in extras[extra])]
    return [Requirement(line) for line in lines]


def lock_problems(pins: Sequence[Pin], requirements: Sequence[Requirement]) -> list[str]:
    """List the ways in which the pins fail to match the project's requirements."""
    by_name = {pin.name: pin for pin in pins}
    problems = [f"{pin.name} has no hash" for pin in pins if not pin.hashes]
    problems += [f"no package requires {pin.name}" for pin in pins if not pin.via]
    problems += [
        f"{pin.name} is required by {source}, which is not pinned"
        for pin in pins
        for source in pin.via
        if source != PROJECT and source not in by_name
    ]
    names = {canonicalize_name(requirement.name) for requirement in requirements}
    problems += [
        f"{pin.name} is no longer in pyproject.toml"
        for pin in pins
        if PROJECT in pin.via and pin.name not in names
    ]
    if len(by_name) != len(pins):
        problems.append("a package is pinned twice")
    for requirement in requirements:
        pin = by_name.get(canonicalize_name(requirement.name))
        if pin is None:
            problems.append(f"{requirement.name} is not pinned")
        elif not requirement.specifier.contains(pin.version, prereleases=True):
            problems.append(f"{pin.name} is {pin.version}, but {requirement} is required")
    return problems
