"""`shardctl run`: an executor that runs a program for each of its shards."""

import asyncio
import contextlib
import logging
import os
import shutil
import signal
import socket
import subprocess
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from shard_coordinator._support.parsing.keys import is_valid_key
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.session import Settings, credentials, print_status
from shard_coordinator.cli.times import DURATION
from shard_coordinator.command.runner import STOP_TIMEOUT_S, run_command
from shard_coordinator.errors import ShardCoordinatorError
from shard_coordinator.executor.executor import LEAVE_TIMEOUT_S, Executor
from shard_coordinator.executor.key_list import KeySource
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.command")

# A stop only waits for its command, so all of them can wait at the same time.
_CONCURRENT_STOPS_MAX: Final = 4096
_LEAVE_MARGIN_S: Final = 5.0  # for the handoffs before the stops, and the reports after them
# Each command takes two files here. Commands inherit the limit, and some close every possible file.
_OPEN_FILES_WANTED: Final = 16_384
_CPU_LIMIT: Final = Path("/sys/fs/cgroup/cpu.max")


@click.command(context_settings={"allow_interspersed_args": False})
@click.option("-n", "--namespace", metavar="NS", help="Namespace to join.")
@click.option(
    "--shard",
    "shards",
    metavar="KEY",
    multiple=True,
    help="A key of the namespace. Repeat it to list them all.",
)
@click.option(
    "--shards-from",
    metavar="SHELL_COMMAND",
    help="A command that prints all keys, one per line. It is run every few seconds.",
)
@click.option(
    "--router-token-file",
    envvar="SHARDCTL_ROUTER_TOKEN_FILE",
    metavar="FILE",
    help="A router's token, which may create the listed shards. [SHARDCTL_ROUTER_TOKEN_FILE]",
)
@click.option("--name", help="The executor's name.  [default: HOST-PID]")
@click.option("--address", default="", help="The address that routers get for its shards.")
@click.option("--zone", default="", help="The executor's zone.")
@click.option("--label", "labels", metavar="NAME=VALUE", multiple=True, help="A label, for pools.")
@click.option(
    "--capacity",
    type=click.FloatRange(min=0, min_open=True),
    metavar="CORES",
    help="The CPU that the commands may use together.  [default: the available cores]",
)
@click.option("--max-shards", type=click.IntRange(min=1), help="The most commands to run here.")
@click.option(
    "--stop-timeout",
    type=DURATION,
    default=STOP_TIMEOUT_S,
    show_default=True,
    help="Time between SIGTERM and SIGKILL, unless the lease ends earlier.",
)
@click.option(
    "--lock-dir",
    metavar="FOLDER",
    help="With --name: a local folder that lets a restart after a crash skip the wait for the"
    " lease.",
)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.pass_context
def run(
    context: click.Context,
    /,
    *,
    command: tuple[str, ...],
    namespace: str | None,
    shards: tuple[str, ...],
    shards_from: str | None,
    name: str | None,
    labels: tuple[str, ...],
    capacity: float | None,
    stop_timeout: float,
    **options: Any,
) -> None:
    """Join as an executor, and keep a command running for each shard that it gets.

    The command finds its shard in SHARD_KEY, SHARD_EPOCH and SHARD_NAMESPACE, and its CPU use is
    the load. It is restarted whenever it exits. Its processes end before the lease does, even if
    this process is killed or frozen. To run one scheduler among several replicas:

    \b
        shardctl run -n scheduler --shard beat -- celery -A shop beat
    """  # noqa: D301 - click's mark for text that must not be wrapped
    settings: Settings = context.obj
    namespace = namespace or settings.namespace
    if not namespace:
        raise click.UsageError("no namespace selected: pass -n or set SHARDCTL_NAMESPACE")
    if shutil.which(command[0]) is None:
        advice = "check its name, its permissions and PATH"
        if " " in command[0]:
            advice = "leave out the quotes, or write sh -c 'COMMAND'"
        raise click.UsageError(f"cannot run {command[0]!r}: {advice}")
    if options["lock_dir"] is not None and name is None:
        raise click.UsageError("--lock-dir needs a --name that stays the same across restarts")
    try:
        executor = Executor(
            settings.endpoints,
            namespace=namespace,
            name=name or f"{socket.gethostname().partition('.')[0][:50]}-{os.getpid()}",
            keys=_key_source(shards, shards_from),
            labels=_parse_labels(labels),
            capacity=capacity or _available_cores(),
            max_concurrent_callbacks=_CONCURRENT_STOPS_MAX,
            leave_timeout_s=max(LEAVE_TIMEOUT_S, stop_timeout + _LEAVE_MARGIN_S),
            **options,
            **credentials(
                token_file=settings.token_file,
                ca_file=settings.ca_file,
                certificate=settings.certificate,
                key=settings.key,
            ),
        )
        executor.task(
            partial(_run_shard, command=command, listed=shards, stop_timeout_s=stop_timeout)
        )
        _start_logging()
        _raise_open_file_limit()
        asyncio.run(_serve(executor))
    except ShardCoordinatorError as error:
        print_status(cli_errors.format_error(context.command_path, error))
        context.exit(cli_errors.exit_code(error))
    except (OSError, ValueError) as error:  # such as an unusable --lock-dir
        raise click.UsageError(str(error)) from None


async def _serve(executor: Executor) -> None:
    signals = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        signals.append(signal.SIGHUP)
    async with executor:
        _log.info("executor_joined executor=%s", executor.name)
        await executor.run_until_signalled(signals)


async def _run_shard(
    shard: Shard, *, command: tuple[str, ...], listed: tuple[str, ...], stop_timeout_s: float
) -> None:
    if listed and shard.key not in listed:  # it would be a second copy of a single scheduler
        raise LookupError("this key is not in --shard; give each command a namespace of its own")
    _log.info("command_starts shard=%r epoch=%d", shard.key, shard.epoch)
    try:
        await run_command(shard, command, stop_timeout_s=stop_timeout_s)
    finally:
        _log.info("command_ended shard=%r", shard.key)
    raise ChildProcessError("the command exited with status 0; it must stay in the foreground")


def _key_source(shards: tuple[str, ...], shell_command: str | None) -> KeySource | None:
    if shards and shell_command is not None:
        raise click.UsageError("pass either --shard or --shards-from, not both")
    if shell_command is not None:
        return partial(_read_keys, shell_command)
    for key in shards:
        if not is_valid_key(key):
            raise click.UsageError(f"--shard takes 1 to 256 bytes of printable text, not {key!r}")
    return shards or None


async def _read_keys(shell_command: str) -> list[str]:
    process = await asyncio.create_subprocess_shell(
        shell_command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
    )
    try:
        output, _ = await process.communicate()
    except asyncio.CancelledError:
        with contextlib.suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        raise
    if process.returncode:  # without the command's text, which may contain a password
        raise ChildProcessError(f"--shards-from exited with status {process.returncode}")
    lines = (line.strip() for line in output.decode("utf-8-sig").split("\n"))
    return [line for line in lines if line]


def _parse_labels(labels: tuple[str, ...]) -> dict[str, str]:
    parsed = {}
    for label in labels:
        name, equals, value = label.partition("=")
        if not equals or not name.strip():
            raise click.UsageError(f"--label takes NAME=VALUE, not {label!r}")
        parsed[name.strip()] = value.strip()
    return parsed


def _available_cores() -> float:
    """Return the cores that this process may use, or its container's CPU limit if that is lower."""
    has_affinity = hasattr(os, "sched_getaffinity")
    cores = len(os.sched_getaffinity(0)) if has_affinity else os.cpu_count() or 1
    with contextlib.suppress(OSError, ValueError):  # without a limit, the quota is "max"
        quota_us, period_us = map(int, _CPU_LIMIT.read_text().split())
        return min(cores, quota_us / period_us)
    return cores


def _raise_open_file_limit() -> None:
    import resource  # noqa: PLC0415 - the other commands also work without POSIX

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_FILES_WANTED if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES_WANTED)
    if 0 <= soft < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class _OneLineFormatter(logging.Formatter):
    """Prints an error without its traceback, which says nothing about the user's command."""

    def format(self, record: logging.LogRecord) -> str:
        line = f"{self.formatTime(record)} shardctl {record.levelname} {record.getMessage()}"
        if record.exc_info:
            line += f" error={record.exc_info[1]}"
        return cli_errors.printable(line)


def _start_logging() -> None:
    handler = logging.StreamHandler()
    handler.setFormatter(_OneLineFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
