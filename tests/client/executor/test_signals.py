"""Signals and forks, with a real process for each executor."""

import asyncio
import signal
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="session")]

# Each scenario defines `run(shard)` and `inside(executor)`, and sends its own signals.
PROGRAM = """
import asyncio, multiprocessing, os, signal, sys, threading, time
from shard_coordinator import Executor, blocking

kit, url, namespace = sys.argv[1:]
started = threading.Event()

def send(number):
    os.kill(os.getpid(), number)

def run(shard):
    started.set()
    yield
    stop()
    time.sleep(0.3)
    print("saved", flush=True)

def stop(): pass
def meanwhile(): pass
def prepare(): pass
first = signal.SIGTERM
{scenario}

def signal_when_ready():
    started.wait()
    while signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # the last one to be installed
        time.sleep(0.01)
    meanwhile()
    send(first)

async def main():
    executor = Executor(url, namespace=namespace, name="a", keys=["k"])
    executor.shard(run)
    async with executor:
        prepare()
        if first:
            print((await executor.run_until_signalled()).name, flush=True)
        else:
            await asyncio.to_thread(started.wait)

if first:
    threading.Thread(target=signal_when_ready, daemon=True).start()
if kit == "async":
    asyncio.run(main())
else:
    executor = blocking.Executor(url, namespace=namespace, name="a", keys=["k"])
    executor.shard(run)
    with executor:
        if first:
            print(executor.run_until_signalled().name, flush=True)
        else:
            started.wait()
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
"""

TERMINATE_CHILDREN = """
def meanwhile():
    for _ in range(10):
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[20])
        child.start()
        child.terminate()  # at once, so possibly before the child has run any code
        child.join()
        assert child.exitcode == -signal.SIGTERM
    time.sleep(0.3)
    print("children ended", flush=True)
def prepare():  # gives the loop a socket for signals
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print, "own handler")
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print, "own handler")
"""

SCENARIOS = {
    "second SIGTERM": ("def stop(): send(signal.SIGTERM)", ["SIGTERM", "saved"], 0),
    "hangup": ("first = signal.SIGHUP", ["SIGHUP", "saved"], 0),
    "SIGTERM during another exit": (
        "first = None\ndef stop(): send(signal.SIGTERM)",
        ["saved"],
        -signal.SIGTERM,
    ),
    "forwarded Ctrl-C": (
        (
            "from shard_coordinator._support import signals\nsignals.DUPLICATE_S = 60\n"
            "first = signal.SIGINT\ndef stop(): send(signal.SIGINT)"
        ),
        ["SIGINT", "saved"],
        0,
    ),
    "second Ctrl-C": (
        "first = signal.SIGINT\ndef stop(): time.sleep(1.1), send(signal.SIGINT), time.sleep(20)",
        ["SIGINT"],
        -signal.SIGINT,
    ),
    "terminated children": (TERMINATE_CHILDREN, ["children ended", "SIGTERM", "saved"], 0),
}


@pytest.mark.parametrize("kit", ["async", "blocking"])
@pytest.mark.parametrize("name", SCENARIOS)
async def test_signals_end_the_right_process_and_cost_no_save(name, kit, cluster, namespace):
    scenario, lines, status = SCENARIOS[name]
    arguments = [PROGRAM.format(scenario=scenario), kit, cluster.endpoints[0], namespace]
    result = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-c", *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (result.stdout.splitlines(), result.returncode) == (lines, status), result.stderr


STUCK = """
import asyncio, signal, sys, time
from shard_coordinator import Executor

async def run(shard):
    await asyncio.sleep(0.1)
    for press in (1, 2, 3):
        print(press, flush=True)
        signal.raise_signal(signal.SIGINT)
        time.sleep(1.1)

async def main():
    executor = Executor(sys.argv[1], namespace=sys.argv[2], name="a", keys=["k"])
    executor.task(run)
    async with executor:
        await executor.run_until_signalled()

signal.signal(signal.SIGINT, signal.default_int_handler)
__import__(sys.argv[3]).run(main())
"""


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
async def test_a_second_ctrl_c_ends_a_worker_whose_loop_is_stuck(loop, cluster, namespace):
    command = [sys.executable, "-c", STUCK, cluster.endpoints[0], namespace, loop]
    result = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.stdout.split(), result.returncode) == (["1", "2"], -signal.SIGINT), result.stderr


WITH_LIBRARY = """
import asyncio, signal, sys
from shard_coordinator import Executor

async def run(shard):
    await asyncio.sleep(0.1)
    {install}(signal.SIGTERM, lambda *_: print("library"))
    await asyncio.sleep(0.1)
    signal.raise_signal(signal.SIGTERM)
    await asyncio.Event().wait()

async def main():
    executor = Executor(sys.argv[1], namespace=sys.argv[2], name="a", keys=["k"])
    executor.task(run)
    async with executor:
        print((await executor.run_until_signalled()).name)

asyncio.run(main())
"""


@pytest.mark.parametrize(
    "install", ["signal.signal", "asyncio.get_running_loop().add_signal_handler"]
)
async def test_the_executor_leaves_although_a_library_has_its_own_handler(
    install, cluster, namespace
):
    program = WITH_LIBRARY.format(install=install)
    command = [sys.executable, "-c", program, cluster.endpoints[0], namespace]
    output = await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=60)
    assert sorted(output.split()) == ["SIGTERM", "library"]
