"""A program never waits for its log's reader, and counts the lines that it drops."""

import logging
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from shard_coordinator._support import log_writer
from shard_coordinator._support.log_writer import LineWriter, NonBlockingHandler

PROGRAM = """
import logging
from shard_coordinator._support import log_writer
log_writer.FLUSH_S = {flush_s}
logging.basicConfig(handlers=[log_writer.NonBlockingHandler()])
for number in range(2000):
    logging.error("%0500d", number)
"""


@pytest.fixture(autouse=True)
def patient_flush(monkeypatch):
    monkeypatch.setattr(log_writer, "FLUSH_S", 30.0)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_reader_that_returns_is_told_how_many_lines_it_missed(monkeypatch, is_blocking):
    monkeypatch.setattr(log_writer, "QUEUED_BYTES_MAX", 200_000)
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, is_blocking)
    with os.fdopen(read_end) as reader, ThreadPoolExecutor() as pool:
        with os.fdopen(write_end, "w") as stderr, monkeypatch.context() as patch:
            patch.setattr("sys.stderr", stderr)
            handler = NonBlockingHandler()
            for number in range(2000):
                handler.handle(logging.makeLogRecord({"msg": f"{number:01000}"}))
            output = pool.submit(reader.read)
            handler.flush()
            handler.handle(logging.makeLogRecord({"msg": "last \udc80"}))
            handler.flush()
        lines = output.result().splitlines()
    numbers = [int(line) for line in lines if line.isdigit()]
    assert numbers == sorted(numbers)
    # If the writer's thread runs late, numbered lines can follow the last notice.
    others = [line for line in lines if not line.isdigit()]
    assert others[-2:] == [f"log_lines_dropped total={2000 - len(numbers)}", r"last \udc80"]
    assert lines[-1] == r"last \udc80"


def test_lines_for_a_closed_pipe_count_as_dropped():
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "w") as stream:
        writer = LineWriter(stream)
        for _ in range(3):
            writer.write("line\n")
            writer.flush()
    assert writer.dropped == 3


def test_a_program_exits_although_nobody_reads_its_log():
    command = [sys.executable, "-c", PROGRAM.format(flush_s=0.1)]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as program:
        assert program.wait(50) == 0


def test_a_program_writes_its_queued_lines_before_it_exits():
    command = [sys.executable, "-c", PROGRAM.format(flush_s=30)]
    result = subprocess.run(command, capture_output=True, check=True, timeout=50)
    assert len(result.stderr.splitlines()) == 2000
