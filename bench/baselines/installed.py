"""Finds out whether etcd and Redis, the compared systems, are installed."""

import re
import shutil
import subprocess
from dataclasses import dataclass
from typing import Final

from tests.rig.results import print_progress


@dataclass(frozen=True, slots=True)
class Program:
    """A program that is looked up on the PATH."""

    name: str
    debian_package: str
    version_argument: str = "--version"

    @property
    def is_installed(self) -> bool:
        return shutil.which(self.name) is not None

    @property
    def path(self) -> str:
        return shutil.which(self.name) or self.name

    def caption_note(self) -> str:
        """Return a sentence with the program's version, for a table's caption.

        If the program is not installed, print a warning and return that instead.
        """
        if not self.is_installed:
            warning = f"{self.name} is skipped: install it (Debian: {self.debian_package})."
            print_progress(warning)
            return warning
        argv = [self.name, self.version_argument]
        output = subprocess.run(argv, capture_output=True, check=False).stdout
        version = re.search(r"\d+\.\d+\.\d+", output.decode())
        return f"Compared with {self.name} {version[0] if version else 'of unknown version'}."


ETCD: Final = Program("etcd", "etcd-server")
ETCDCTL: Final = Program("etcdctl", "etcd-client", version_argument="version")
REDIS: Final = Program("redis-server", "redis-server")
