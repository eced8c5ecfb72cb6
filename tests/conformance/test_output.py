"""Which lines of an executor start and stop a shard."""

import math

import pytest

from coordinator.conformance.output import Output
from coordinator.conformance.process import environment


@pytest.mark.parametrize(
    ("line", "starts"),
    [
        (b"start 0\n", True),
        (b"start 0\r\n", True),
        (b"start\t0 epoch=7\n", True),
        (b"start 0: \xff\n", True),
        (b"\x1b[32mstart\x1b[0m 0\n", True),
        (b"start 0 " + b"x" * 1000 + b"\n", True),
        (b"start 0", False),
        (b"start 0.0.0.0:80\n", False),
        (b"start 00\n", False),
        (b"restart 0\n", False),
        (b"x" * 1000 + b"start 0\n", False),
    ],
    ids=lambda value: repr(value)[:30],
)
@pytest.mark.parametrize("read_bytes", [1, 7, 1 << 20])
def test_start_lines(line, starts, read_bytes):
    output = Output(["0"])
    for offset in range(0, len(line), read_bytes):
        output.add_stdout(line[offset : offset + read_bytes], 1.0)
    assert output.is_running("0") == starts


@pytest.mark.parametrize(
    ("stdout", "stderr", "words"),
    [
        (b"12:00:01 INFO start 0\n", b"", "It printed '12:00:01 INFO start 0'."),
        (b"", b"INFO:root:start 0\n", "It printed 'INFO:root:start 0'."),
        (b"restart 0\nwill start 12 threads\n", b"", "buffered"),
        (b"INFO start 0\nstart 0\n", b"", "buffered"),
    ],
)
def test_a_missing_start_is_explained(stdout, stderr, words):
    output = Output(["0", "1"])
    output.add_stdout(stdout, 1.0)
    output.add_stderr(stderr, 1.0)
    explanation = output.explain_missing_start()
    assert words in explanation
    assert ("buffered" in explanation) == (words == "buffered")


def test_a_run_ends_with_its_stop_line_or_with_stdout():
    output = Output(["0", "1"])
    output.add_stdout(b"stop 0\nstart 0\nstart 1\n", 1.0)
    output.add_stdout(b"stop 0\n", 2.0)
    output.add_stdout(b"stop 0\nstart 0\n", 3.0)
    assert output.first_run_after("0", 1.9).stopped_at == 2.0
    assert output.first_run_after("0", 2.0).stopped_at == math.inf
    output.add_stderr(b"stop 1\n", 4.0)
    output.add_stderr(b"", 4.0)
    output.add_stdout(b"", 5.0)
    assert [runs[-1].stopped_at for runs in output.runs.values()] == [5.0, 5.0]
    assert output.first_run_after("1", 5.0) is None
    assert not output.started_twice


@pytest.mark.parametrize(
    ("starters", "stoppers", "expected"),
    [
        ((7, 8), (7, 8), True),
        ((7, 7), (7, 7), False),
        ((7, 8), (9, 10), False),
        ((0, 0), (0, 0), False),
    ],
    ids=["a process for each", "one process", "a hook for each line", "unknown writers"],
)
def test_only_a_process_that_prints_both_lines_of_one_shard_is_that_shard(
    starters, stoppers, expected
):
    output = Output(["0", "1"])
    for verb, writers in (("start", starters), ("stop", stoppers)):
        for key, writer in enumerate(writers):
            output.add_stdout(f"{verb} {key}\n".encode(), 1.0, writer)
    assert output.has_process_per_shard() == expected


def test_the_end_of_the_output_is_bounded_and_has_no_control_characters():
    output = Output(["0"])
    output.add_stdout(b"line\n" * 1000 + b"x" * 5000 + b"\n", 9.0)
    output.add_stderr(b"\x1b]0;title\x07panic", 12.5)
    output.add_stderr(b"", 12.5)
    lines = output.last_lines(origin=10.0)
    assert len(lines) == 15
    assert lines[-2:] == ["  -1.0 s  " + "x" * 300, "  +2.5 s  ]0;titlepanic"]


@pytest.mark.parametrize(
    ("inherited", "hosts"),
    [({}, "127.0.0.1"), ({"NO_PROXY": ".corp"}, ".corp,127.0.0.1"), ({"no_proxy": "*"}, "*")],
)
def test_the_environment_leads_only_to_the_proxy(inherited, hosts):
    users = {"SHARDCTL_TOKEN": "secret", "SHARDCTL_NAMESPACE": "orders", "HOME": "/home/a"}
    assert environment(users | inherited, {"SHARDCTL_NAMESPACE": "own"}) == {
        "HOME": "/home/a",
        "SHARDCTL_NAMESPACE": "own",
        "no_proxy": hosts,
        "NO_PROXY": hosts,
    }
