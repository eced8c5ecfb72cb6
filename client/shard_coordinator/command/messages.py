"""The messages between an executor and a supervisor: lines of a word and a number."""

import contextlib
import socket

# From the executor. Times are those of `system_now_s`.
KILL_AT = "kill_at"  # replaces the previous deadline
TIMER_AT = "timer_at"  # when the kernel steps in, in case the supervisor is frozen
TERMINATE = "terminate"  # with the number of the signal
# From the supervisor.
STARTED = "started"  # with the ID of the process group
NOT_STARTED = "not_started"  # with an errno
CPU = "cpu"  # with the seconds used so far
SIGNALLED = "signalled"  # with the time at which another process was asked to stop
KILLED = "killed"  # the deadline came before the command's first process had ended
EXITED = "exited"  # with the first process's return code
OUTLIVED = "outlived"  # other processes were left when the first had exited
ENDED = "ended"  # no process is left


class Channel:
    """One end of the connection. It never blocks, because the other process may be frozen."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.socket = connection
        self.is_closed = False  # by the other process
        self._partial_line = b""

    def send(self, word: str, number: float = 0) -> None:
        """Send a message. It is dropped if the other process has ended or stopped reading."""
        with contextlib.suppress(OSError):
            self.socket.send(f"{word} {number!r}\n".encode())

    def receive(self) -> dict[str, float]:
        """Return the latest number of each word that has arrived."""
        messages: dict[str, float] = {}
        while not self.is_closed:
            try:
                data = self.socket.recv(65_536)
            except BlockingIOError:
                break
            except ConnectionError:
                data = b""
            self.is_closed = not data
            *lines, self._partial_line = (self._partial_line + data).split(b"\n")
            for line in lines:
                word, number = line.decode().split()
                messages[word] = float(number)
        return messages
