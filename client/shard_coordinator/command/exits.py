"""The errors of `subprocess`, with messages that omit the arguments: one may be a password."""

import signal
import subprocess


class CalledProcessError(subprocess.CalledProcessError):
    """A command has failed. `cmd` still has its arguments."""

    def __str__(self) -> str:
        if self.returncode >= 0:
            return f"exit status {self.returncode} from {self.cmd[0]!r}"
        number = -self.returncode
        return f"signal {number} ({signal.strsignal(number)}) ended {self.cmd[0]!r}"

    def __repr__(self) -> str:
        return f"CalledProcessError({str(self)!r})"


class TimeoutExpired(subprocess.TimeoutExpired):
    """A command had to be killed. `cmd` still has its arguments."""

    def __str__(self) -> str:
        return f"killed {self.cmd[0]!r}, which did not stop within {self.timeout:g} seconds"

    def __repr__(self) -> str:
        return f"TimeoutExpired({str(self)!r})"
