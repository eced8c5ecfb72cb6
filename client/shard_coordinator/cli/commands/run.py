"""`shardctl run`: an executor that runs a program for each of its shards."""

import asyncio
import contextlib
import logging
import os
import shutil
import signal
from typing import Any, Final

import click
from click.core import ParameterSource

from shard_coordinator._support.cpu_limit import cpu_limit
from shard_coordinator._support.log_writer import NonBlockingHandler
from shard_coordinator._support.parsing.keys import is_valid_key
from shard_coordinator._support.parsing.text import MARK_PROBLEM, find_marked
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.invocation import Settings
from shard_coordinator.cli.session import credentials
from shard_coordinator.cli.times import DURATION
from shard_coordinator.command.init_process import continue_in_child
from shard_coordinator.command.listing import ListingCommand
from shard_coordinator.command.runner import STOP_TIMEOUT_S, StopOptions
from shard_coordinator.command.service import Service
from shard_coordinator.errors import ShardCoordinatorError
from shard_coordinator.executor.executor import LEAVE_TIMEOUT_S, Executor
from shard_coordinator.executor.key_lists.follower import READ_EVERY_S
from shard_coordinator.executor.key_lists.source import KeySource, StrictKeys
from shard_coordinator.executor.session.profile import default_host

_log: Final = logging.getLogger("shard_coordinator.command")

# A stop only waits for its command, so all of them can wait at the same time.
_CONCURRENT_STOPS_MAX: Final = 4096
_LEAVE_MARGIN_S: Final = 5.0  # for the handoffs before the stops, and the reports after them
# A command takes up to six files here. Commands inherit the limit, and some close every file.
_OPEN_FILES_WANTED: Final = 16_384


def _parse_signal(_context: click.Context, _option: click.Parameter, text: str) -> signal.Signals:
    name = text.strip().upper().removeprefix("SIG")
    try:
        return signal.Signals(int(name)) if name.isdigit() else signal.Signals[f"SIG{name}"]
    except KeyError, ValueError:
        raise click.BadParameter(f"{text!r} is not a signal such as TERM, INT or QUIT") from None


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
    help="A command that prints all keys, one per line. After a tab, a line may have a version,"
    " whose change restarts the key's command.",
)
@click.option(
    "--shards-interval",
    "keys_interval_s",
    type=DURATION,
    default=READ_EVERY_S,
    show_default=True,
    help="Time between the runs of --shards-from.",
)
@click.option(
    "--router-token-file",
    envvar="SHARDCTL_ROUTER_TOKEN_FILE",
    metavar="FILE",
    help="A router's token, unless yours has the worker role. [SHARDCTL_ROUTER_TOKEN_FILE]",
)
@click.option("--name", help="The executor's name.  [default: HOST-PID]")
@click.option("--host", help="The machine's name, for drains.  [default: the hostname]")
@click.option("--address", default="", help="The address that routers get for its shards.")
@click.option("--version", default="", help="The command's release, for deploys.")
@click.option(
    "--health-address",
    metavar="[HOST]:PORT",
    help="Serve /livez, /readyz and /metrics there, and wait for the nodes without a time limit.",
)
@click.option("--zone", default="", help="The executor's zone.")
@click.option("--label", "labels", metavar="NAME=VALUE", multiple=True, help="A label, for pools.")
@click.option(
    "--capacity",
    type=click.FloatRange(min=0, min_open=True),
    metavar="CORES",
    help="The CPU that the commands may use together.  [default: the available cores]",
)
@click.option("--max-shards", type=click.IntRange(min=1), help="The most commands to run here.")
@click.option("--prefix-output", is_flag=True, help="Put the key before each line of output.")
@click.option(
    "--stop-signal",
    metavar="SIGNAL",
    default="TERM",
    show_default=True,
    callback=_parse_signal,
    help="The signal that asks the command to stop, such as QUIT for nginx.",
)
@click.option(
    "--stop-timeout",
    type=DURATION,
    help="Time between that signal and SIGKILL, unless the lease ends earlier. By default it is"
    f" {STOP_TIMEOUT_S:g}s, but a balancing move first waits for a minute.",
)
@click.option(
    "--lock-dir",
    metavar="FOLDER",
    help="With --name: a local folder that lets a restart after a crash skip the wait for the"
    " lease. Linux needs none: a private folder in TMPDIR is used, with any name.",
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
    prefix_output: bool,
    stop_signal: signal.Signals,
    stop_timeout: float | None,
    **options: Any,
) -> None:
    """Join as an executor, and keep a command running for each shard that it gets.

    The command finds its shard in SHARD_KEY, SHARD_EPOCH and SHARD_NAMESPACE, and its CPU use is
    the load. It is restarted whenever it exits. Its processes end before the lease does, even if
    this process is killed or frozen. To run one scheduler among several replicas:

    \b
        shardctl run -n scheduler --shard beat -- celery -A shop beat

    The command inherits the environment, stdout and stderr, and its stdin is empty. With
    --prefix-output it writes to pipes, for which many programs buffer their output. As PID 1, this
    process reaps orphans. Different commands may share a namespace if all use --shard. Without that
    or --shards-from, the namespace's existing shards are run.

    At a stop, the command's first process gets the stop signal, and each other process gets it when
    its parent has ended. The children of a shell that still waits get it after 30 % of the timeout,
    and all others get SIGTERM in the last second. The timeout counts from the latest signal, so a
    stop can take twice as long. A SIGKILL is reported as a failed stop.

    A read of --shards-from fails if its command fails, or prints a table's border, header or row
    count. The keys NULL and null are skipped. If an earlier command of a pipeline begins to fail,
    keys are added but not removed. That check needs bash; in a script, use `set -o pipefail`.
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
    if options["lock_dir"] is None:
        del options["lock_dir"]  # None would turn the default lock off
    elif name is None:
        raise click.UsageError("--lock-dir needs a --name that stays the same across restarts")
    is_exported = context.get_parameter_source("router_token_file") is ParameterSource.ENVIRONMENT
    if is_exported and not settings.may_send_exported_token:
        options["router_token_file"] = None
    if stop_timeout is not None and stop_timeout <= 0:
        raise click.UsageError("--stop-timeout must be more than 0 seconds")
    name = name or f"{default_host().partition('.')[0][:50]}-{os.getpid()}"
    service = Service(list(command), StopOptions(stop_signal, stop_timeout), prefix_output)
    if os.getpid() == 1:
        continue_in_child()
    handler = NonBlockingHandler()
    handler.setFormatter(_OneLineFormatter())
    try:
        executor = Executor(
            settings.endpoints,
            namespace=namespace,
            name=name,
            keys=_key_source(shards, shards_from),
            labels=_parse_labels(labels),
            capacity=capacity or _available_cores(),
            max_concurrent_callbacks=_CONCURRENT_STOPS_MAX,
            # A child can be signalled at the end of its parent's timeout, and has one of its own.
            leave_timeout_s=max(LEAVE_TIMEOUT_S, 2 * service.stop.timeout_s + _LEAVE_MARGIN_S),
            **options,
            **credentials(settings),
        )
        executor.task(service)
        logging.basicConfig(level=logging.INFO, handlers=[handler])
        _raise_open_file_limit()
        asyncio.run(_serve(executor, service))
    except ShardCoordinatorError as error:
        message = cli_errors.printable(cli_errors.format_error(context.command_path, error))
        handler.writer.write(message + "\n")
        handler.flush()
        context.exit(cli_errors.exit_code(error))
    except (OSError, ValueError) as error:  # such as an unusable --lock-dir
        raise click.UsageError(str(error)) from None


async def _serve(executor: Executor, service: Service) -> None:
    signals = [signal.SIGTERM, signal.SIGINT]
    signals += [
        signum
        for signum in (signal.SIGHUP, signal.SIGQUIT)
        if signal.getsignal(signum) is not signal.SIG_IGN  # as under nohup
    ]
    # Passing these on would kill each command that has no handler.
    for signum in (signal.SIGUSR1, signal.SIGUSR2):
        asyncio.get_running_loop().add_signal_handler(
            signum, _log.warning, "signal_ignored signal=%s", signum.name
        )
    async with executor:
        _log.info("executor_joined executor=%s", executor.name)
        _check_stop_timeout(executor, service.stop.timeout_s)
        await executor.run_until_signalled(signals)
        service.is_leaving = True


def _check_stop_timeout(executor: Executor, stop_timeout_s: float) -> None:
    runner = executor._components.runner  # noqa: SLF001 - part of the kit
    release_timeout_s = runner.stops.release_timeout_s
    if stop_timeout_s > release_timeout_s:
        _log.warning(
            "stop_timeout_too_long stop_timeout_s=%g killed_after_s=%g hint=%s",
            stop_timeout_s,
            min(stop_timeout_s, release_timeout_s + runner.lease.ttl_s),
            "raise the policy's handoff.release_timeout_s to at least --stop-timeout",
        )


def _key_source(shards: tuple[str, ...], shell_command: str | None) -> KeySource | None:
    if shards and shell_command is not None:
        raise click.UsageError("pass either --shard or --shards-from, not both")
    if shell_command is not None:
        return ListingCommand(shell_command)
    for key in shards:
        if not is_valid_key(key):
            raise click.UsageError(f"--shard takes 1 to 256 bytes of printable text, not {key!r}")
    if number := find_marked(shards):
        raise click.UsageError(f"--shard {shards[number - 1]!r} {MARK_PROBLEM}")
    return StrictKeys(shards) or None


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
    return min(cores, cpu_limit())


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
