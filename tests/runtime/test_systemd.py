"""`Notifier` sends sd_notify messages to systemd, here played by a real datagram socket.

It reads the socket's address and the watchdog interval from the environment that it is given.
"""

import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from coordinator.runtime.systemd import STATUS_CHARACTERS_MAX, Notifier


@dataclass
class Manager:
    """A socket that stands in for systemd."""

    address: str
    socket: socket.socket

    def received(self) -> list[str]:
        messages: list[str] = []
        while True:
            try:
                messages.append(self.socket.recv(4096).decode())
            except BlockingIOError:
                return messages


@pytest.fixture(params=["file", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Manager]:
    path = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.setblocking(False)
        listening.bind(path if request.param == "file" else f"\0{path}")
        yield Manager(path if request.param == "file" else f"@{path}", listening)


def test_each_notification_is_one_datagram_of_the_protocol(manager: Manager) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": manager.address})
    assert notifier.is_enabled
    notifier.ready()
    notifier.alive()
    notifier.reloading()
    notifier.stopping()
    messages = manager.received()
    assert messages[:2] == ["READY=1", "WATCHDOG=1"]
    first, second = messages[2].split("\n")
    assert first == "RELOADING=1"
    assert second.startswith("MONOTONIC_USEC=")
    assert int(second.partition("=")[2]) > 0
    assert messages[3:] == ["STOPPING=1"]
    notifier.close()
    notifier.ready()  # a message after close() reopens the socket
    assert manager.received() == ["READY=1"]
    notifier.close()


def test_a_status_is_one_line_of_bounded_length(manager: Manager) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": manager.address})
    notifier.status("n1: leader\nREADY=1\x00" + "x" * 1000)
    (message,) = manager.received()
    assert message.startswith("STATUS=n1: leader READY=1 x")
    assert "\n" not in message
    assert len(message) == len("STATUS=") + STATUS_CHARACTERS_MAX
    notifier.close()


@pytest.mark.parametrize("environ", [{}, {"NOTIFY_SOCKET": ""}, {"NOTIFY_SOCKET": "vsock:2:1"}])
def test_the_notifier_is_disabled_without_a_unix_socket_address(environ: dict[str, str]) -> None:
    notifier = Notifier(environ)
    assert not notifier.is_enabled
    notifier.ready()
    notifier.status("n1")
    assert notifier.watchdog_s is None


def test_a_missing_socket_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": str(tmp_path / "nobody")})
    for _ in range(3):
        notifier.alive()
    assert [record.getMessage().split()[0] for record in caplog.records] == ["manager_unheard"]
    notifier.close()


@pytest.mark.parametrize(
    ("variables", "seconds"),
    [
        ({"WATCHDOG_USEC": "10000000"}, 10.0),
        ({"WATCHDOG_USEC": "10000000", "WATCHDOG_PID": "77"}, 10.0),
        ({"WATCHDOG_USEC": "10000000", "WATCHDOG_PID": "78"}, None),
        ({"WATCHDOG_USEC": "0"}, None),
        ({"WATCHDOG_USEC": "soon"}, None),
        ({"WATCHDOG_USEC": "-5"}, None),
        ({"WATCHDOG_PID": "77"}, None),
    ],
)
def test_the_watchdog_needs_a_valid_interval_and_must_not_name_another_process(
    variables: dict[str, str], seconds: float | None
) -> None:
    assert Notifier(variables, pid=77).watchdog_s == seconds
