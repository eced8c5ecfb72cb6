"""`Notifier` sends sd_notify messages to systemd, here played by a real datagram socket.

It reads the socket's address and the watchdog interval from the environment that it is given.
"""

import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from coordinator.runtime.systemd import STATUS_CHARACTERS_MAX, Notifier

OWN_PID = 77


@dataclass
class FakeSystemd:
    address: str
    socket: socket.socket

    def take_messages(self) -> list[str]:
        messages: list[str] = []
        while True:
            try:
                messages.append(self.socket.recv(4096).decode())
            except BlockingIOError:
                return messages


@pytest.fixture(params=["file", "abstract"])
def systemd(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[FakeSystemd]:
    path = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.setblocking(False)
        if request.param == "file":
            listening.bind(path)
            yield FakeSystemd(path, listening)
        else:  # an abstract address starts with a null byte, which systemd writes as "@"
            listening.bind(f"\0{path}")
            yield FakeSystemd(f"@{path}", listening)


def test_each_notification_is_one_datagram_of_the_protocol(systemd: FakeSystemd) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": systemd.address})
    assert notifier.is_enabled
    notifier.ready()
    notifier.alive()
    notifier.reloading()
    notifier.stopping()
    ready, alive, reloading, stopping = systemd.take_messages()
    assert (ready, alive, stopping) == ("READY=1", "WATCHDOG=1", "STOPPING=1")
    assert re.fullmatch(r"RELOADING=1\nMONOTONIC_USEC=[1-9]\d*", reloading)
    notifier.close()
    notifier.ready()  # a message after close() reopens the socket
    assert systemd.take_messages() == ["READY=1"]
    notifier.close()


def test_a_status_is_one_line_of_bounded_length(systemd: FakeSystemd) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": systemd.address})
    notifier.status("n1: leader\nREADY=1\x00" + "x" * 1000)
    (message,) = systemd.take_messages()
    assert message.startswith("STATUS=n1: leader READY=1 x")
    assert "\n" not in message
    assert len(message) == len("STATUS=") + STATUS_CHARACTERS_MAX
    notifier.close()


@pytest.mark.parametrize("environ", [{}, {"NOTIFY_SOCKET": ""}, {"NOTIFY_SOCKET": "vsock:2:1"}])
def test_the_notifier_is_disabled_without_a_unix_socket_address(environ: dict[str, str]) -> None:
    notifier = Notifier(environ)
    assert not notifier.is_enabled
    # These calls must not raise.
    notifier.ready()
    notifier.status("n1")
    assert notifier.watchdog_s is None


def test_a_missing_socket_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": str(tmp_path / "nobody")})
    for _ in range(3):
        notifier.alive()
    # `manager_unheard` is the log event for a message that could not be sent to systemd.
    assert [record.getMessage().split()[0] for record in caplog.records] == ["manager_unheard"]
    notifier.close()


@pytest.mark.parametrize(
    ("variables", "seconds"),
    [
        ({"WATCHDOG_USEC": "10000000"}, 10.0),
        ({"WATCHDOG_USEC": "10000000", "WATCHDOG_PID": str(OWN_PID)}, 10.0),
        ({"WATCHDOG_USEC": "10000000", "WATCHDOG_PID": str(OWN_PID + 1)}, None),
        ({"WATCHDOG_USEC": "0"}, None),
        ({"WATCHDOG_USEC": "soon"}, None),
        ({"WATCHDOG_USEC": "-5"}, None),
        ({"WATCHDOG_PID": str(OWN_PID)}, None),
    ],
)
def test_the_watchdog_needs_a_valid_interval_and_must_not_name_another_process(
    variables: dict[str, str], seconds: float | None
) -> None:
    assert Notifier(variables, pid=OWN_PID).watchdog_s == seconds
