"""Chooses the folder of the `local://` node, so that all processes of a service get the same one.

Their variables, hostname and view of the home folder can differ. Those therefore only say where to
look for a journal and where to create one, and a folder that is in use comes first. A client
takes the first of these that applies:

1. The folder in `SHARDCTL_LOCAL_DIR`.
2. The folder that running clients of the same namespace use.
3. An existing folder under `$XDG_STATE_HOME`, or if that is unset, under `~/.local/state`,
   `/var/tmp` or the temporary folder.
4. The folder of the user's other running node, if that was started without `SHARDCTL_LOCAL_DIR`.
5. A new folder, in the first place of step 3 that the user can write. A home folder counts only if
   the user owns it.

A client that cannot see the folder of its namespace's running clients fails to start. If only some
clients have `SHARDCTL_LOCAL_DIR`, they get separate nodes, and the later one logs
`second_local_node`. Clients that share neither a network nor `/tmp` cannot notice each other.
"""

import contextlib
import logging
import os
import socket
import tempfile
from pathlib import Path
from typing import Final

from shard_coordinator._support.parsing.values import expand_home
from shard_coordinator.network.local import local_folder
from shard_coordinator.network.local.local_folder import FOLDER_VARIABLE
from shard_coordinator.network.local.local_marks import Mark, Record, Records, digest, lock_records

_log: Final = logging.getLogger("shard_coordinator.local")

_KIND: Final = "use"
_MACHINE_ID: Final = Path("/etc/machine-id")
_LASTING_TEMP: Final = Path("/var/tmp")  # noqa: S108 - unlike /tmp, it outlasts a reboot


class FolderChoice:
    """One client's folder, which it shows to the user's other processes.

    The constructor creates the folder, and raises OSError unless it is private.
    """

    def __init__(self) -> None:
        self.chosen_as: Final = os.environ.get(FOLDER_VARIABLE, "")
        self._mark: Mark | None = None
        self._namespace: str | None = None
        if self.chosen_as:
            self.folder = Path(expand_home(self.chosen_as)).resolve()
            os.close(local_folder.open_folder(self.folder))
            return
        with lock_records() as records:
            self.folder = _default_folder([one for one in _read(records) if not one.chosen_as])
            os.close(local_folder.open_folder(self.folder))
            self._mark = records.add(_KIND, Record(str(self.folder)))

    def settle(self, namespace: str) -> None:
        """Change to the folder that this namespace's clients use. Only the first call counts."""
        if self._namespace is not None:
            return
        self._namespace = namespace
        if not namespace or self.folder.name.startswith(local_folder.TEST_PREFIX):
            return
        with lock_records() as records:
            others = [one for one in _read(records) if one.namespace == namespace]
            if not self.chosen_as:
                used = (Path(one.folder) for one in others if not one.chosen_as)
                self.folder = next(filter(_can_open, used), self.folder)
            self._mark = records.add(_KIND, Record(str(self.folder), namespace, self.chosen_as))
        if second := next(filter(self._may_be_a_slip, others), None):
            _log.warning(
                "second_local_node namespace=%s folder=%s other=%s hint=%s",
                *(namespace, self.folder, second.folder),
                f"each node owns every key; give all processes of a service the same absolute"
                f" {FOLDER_VARIABLE}, or none",
            )

    def _may_be_a_slip(self, other: Record) -> bool:
        is_deliberate = self.chosen_as and other.chosen_as not in {"", self.chosen_as}
        return other.folder != str(self.folder) and not is_deliberate

    def close(self) -> None:
        """Stop showing the folder."""
        self._mark = None


def show_default_folder(folder: Path) -> Mark | None:
    """Lead clients that have no folder yet to this one."""
    with lock_records() as records:
        return records.add(_KIND, Record(str(folder)))


def _read(records: Records) -> list[Record]:
    try:
        return records.read(_KIND)
    except OSError:
        return []


def _default_folder(records: list[Record]) -> Path:
    used = [Path(one.folder) for one in records]
    machine_id, places = _machine_id(), _places()
    # Existing folders have these names, so they cannot change. Machines can share a home folder.
    names = [digest(f"{one} {os.geteuid()}") for one in (machine_id, socket.gethostname()) if one]
    existing = [one for place in places for one in _folders(place, names, is_any=not machine_id)]
    # A node with another /tmp leaves no record here, so it may be serving any namespace.
    unrecorded = [one for one in existing if one not in used and local_folder.is_listening(one)]
    new = Path(f"{places[0]}{names[0] if names else digest(f' {os.geteuid()}')}")
    return next(filter(_is_usable, [*unrecorded, *existing, *used]), new)


def _places() -> list[Path]:
    """Return the beginnings of the paths that a folder can have, best first."""
    if state_home := os.environ.get("XDG_STATE_HOME"):
        return [Path(expand_home(state_home)).resolve() / "shard-coordinator/local-"]
    home, places = Path(expand_home("~")), []
    if os.access(home, os.W_OK) and home.stat().st_uid == os.geteuid():
        places.append(home.resolve() / ".local/state/shard-coordinator/local-")
    if os.access(_LASTING_TEMP, os.W_OK):
        places.append(_LASTING_TEMP.resolve() / "shard-coordinator-local-")
    try:
        places.append(Path(tempfile.gettempdir()).resolve() / "shard-coordinator-local-")
    except FileNotFoundError:
        if not places:
            raise
    return places


def _folders(place: Path, names: list[str], *, is_any: bool) -> list[Path]:
    """Return this machine's folders in one place. `is_any` adds those of earlier hostnames."""
    own = [Path(f"{place}{name}") for name in names]
    if is_any:
        with contextlib.suppress(OSError):
            # One that has a process ID but no node may be running on another machine.
            own += [
                one
                for one in filter(_is_usable, place.parent.glob(f"{place.name}*"))
                if not (one / local_folder.PID).exists() or local_folder.is_listening(one)
            ]
    return sorted(filter(_is_usable, own), key=lambda one: one.stat().st_mtime, reverse=True)


def _is_usable(folder: Path) -> bool:
    return os.access(folder, os.W_OK) and _can_open(folder)


def _can_open(folder: Path) -> bool:
    try:
        os.close(local_folder.open_folder(folder))
    except OSError:
        return False
    return os.access(folder, os.W_OK)


def _machine_id() -> str:
    try:
        return _MACHINE_ID.read_text().strip()
    except OSError:
        return ""
