"""The demo's live display, and its command line.

The demo runs a small fleet on one machine, through balancing, a drain and crashes. `frame` draws a
`DisplayState` for the terminal. A `Share` is one executor's part of the load.
"""

import io

import pytest
from rich.console import Console

from coordinator.demo.command import main
from coordinator.demo.display_state import Balance, DisplayState, Share
from coordinator.demo.view import frame


def test_the_display_shows_executors_figures_and_events():
    display = DisplayState(
        seconds=60.0, phase="balancing", elapsed_s=20.0, moves=7, drain="host/host-1 draining"
    )
    display.nodes = {"n1": "leader", "n2": "follower"}
    display.executors = {"executor-1": "active", "executor-2": "draining", "executor-3": "killed"}
    shares = [
        Share("executor-1", load=8.0, utilisation=0.5, shards=30),
        Share("executor-2", load=4.0, utilisation=0.25, shards=20),
    ]
    display.balance = Balance(executors=shares, hottest=0.5, mean=0.4, coldest=0.25, spread=0.2)
    display.spreads.extend([0.4, 0.2])
    display.add_event("balancer on")
    stream = io.StringIO()
    Console(file=stream, width=100).print(frame(display))
    output = stream.getvalue()
    # "50%" is the utilisation of executor-1, and "0.200" the current spread.
    for text in ("executor-1", "50%", "30 shards", "killed", "n1 leader", "balancer on", "0.200"):
        assert text in output


def test_too_short_a_duration_is_rejected_before_starting(capsys):
    with pytest.raises(SystemExit) as raised:
        main(["--seconds", "5"])
    assert raised.value.code == 2
    assert "between 40 and 3600" in capsys.readouterr().err
