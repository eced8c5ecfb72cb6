"""What is wrong with a host. The benchmark writes it to a file, which the application reads."""

from pathlib import Path
from typing import Final

import msgspec

_FILE: Final = "fault.json"


class Fault(msgspec.Struct, frozen=True):
    handlers_fail: bool = False
    check_fails: bool = False
    hangs: bool = False
    """Both the handlers and the check wait for ever."""
    poison_key: str | None = None
    """A request for it kills the process."""


def write_fault(folder: Path, fault: Fault) -> None:
    """Replace the file in one step, so that no reader sees a part of it."""
    partial = folder / f"{_FILE}.new"
    partial.write_bytes(msgspec.json.encode(fault))
    partial.replace(folder / _FILE)


def read_fault(folder: Path) -> Fault:
    try:
        return msgspec.json.decode((folder / _FILE).read_bytes(), type=Fault)
    except FileNotFoundError:
        return Fault()
