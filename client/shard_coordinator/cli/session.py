"""Shared command infrastructure: credentials, requests and the output of responses."""

import asyncio
import functools
import math
import shutil
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import click

from shard_coordinator import errors
from shard_coordinator._support.plurals import counted
from shard_coordinator.admin.operator import Operator
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli import output
from shard_coordinator.cli.console import for_stdout, print_data, print_status
from shard_coordinator.cli.invocation import Settings
from shard_coordinator.cli.output import FORMATS, Format, TableLayout
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.calls import Call
from shard_coordinator.network.connection import decoded_answer
from shard_coordinator.network.environment import load_tls
from shard_coordinator.network.tls_files import TlsFiles
from shard_coordinator.network.token_file import TokenFile, TokenFileError
from shard_coordinator.views import DryRunAnswer
from shard_coordinator.wire.protocol import decoded

WATCH_WAIT_S: Final = 5.0  # maximum refresh interval; load changes produce no event
WATCH_EVERY_S: Final = 0.5  # minimum refresh interval; there may be hundreds of events a second
WATCH_PAUSE_S: Final = 1.0  # retry delay while the cluster is unavailable
_CLEAR: Final = "\x1b[H\x1b[2J"


@dataclass(frozen=True, slots=True)
class Session:
    """The settings and API client passed to a command."""

    settings: Settings
    operator: Operator
    is_dry_run: bool = False
    _warnings: set[str] = field(default_factory=set)

    def warn_of_next_old_read(self) -> None:
        """Print one warning if a later read comes from a node without the leader's data."""
        connection = self.operator.connection

        def warn(age_s: float) -> None:
            connection.on_old_read = lambda _age_s: None
            age = f"{age_s:.0f} s old" if math.isfinite(age_s) else "from before the node's start"
            print_warnings([f"found no node that has a leader; this data is {age}"])

        connection.on_old_read = warn
        connection.on_partial_read = self.warn

    def warn(self, warnings: Iterable[str]) -> None:
        """Print the warnings that this command has not printed yet."""
        new = [warning for warning in warnings if warning not in self._warnings]
        self._warnings.update(new)
        print_warnings(new)

    @property
    def namespace(self) -> str:
        """The selected namespace. Raises `UsageError` if there is none."""
        if not self.settings.namespace:
            raise click.UsageError("no namespace selected: pass -n or set SHARDCTL_NAMESPACE")
        return self.settings.namespace

    async def fetch(self, call: Call[Any], *, min_timeout_s: float = 0.0) -> bytes:
        """Return the raw response body. `min_timeout_s` extends the timeout for slow requests."""
        timeout_s = max(self.settings.timeout_s, min_timeout_s)
        response = await self.operator.connection.fetch(call, timeout_s=timeout_s)
        decoded_answer(call, response)  # raises if the body is not a valid response
        return response.body

    @property
    def is_table(self) -> bool:
        """Whether the output format is meant for people."""
        return self.settings.output in {"table", "wide"}

    @property
    def terminal_width(self) -> int:
        """0 for a pipe, whose output is never abridged, because a script may read any of it."""
        return shutil.get_terminal_size().columns if sys.stdout.isatty() else 0

    def print_list(
        self, body: bytes, layout: TableLayout, *, before: str = "", has_header: bool = True
    ) -> None:
        """Print the list in a response, or the unmodified response with `-o json`."""
        settings = self.settings
        if settings.output == "json":
            print_raw(body)
            return
        has_header = has_header and settings.has_header
        text = output.format_list(
            body, layout, settings.output, has_header=has_header, width=self.terminal_width
        )
        print_data(before + text if text else "")

    def print_item(
        self, body: bytes, name: str, *, without: Sequence[str] = (), first: str = ""
    ) -> None:
        """Print the fields of a response, or the unmodified response with `-o json`."""
        if self.settings.output == "json":
            print_raw(body)
            return
        print_data(
            output.format_item(body, name, self.settings.output, without=without, first=first)
        )

    async def show_list[T](self, call: Call[T], layout: TableLayout) -> T:
        """Fetch and print a list, and return the decoded response."""
        body = await self.fetch(call)
        self.print_list(body, layout)
        result = decoded(body, call.answer)
        if self.is_table and not getattr(result, layout.field):
            print_status(f"no {layout.field}")
        return result

    async def show(self, call: Call[Any], name: str, *, first: str = "") -> None:
        """Fetch and print one item."""
        self.print_item(await self.fetch(call), name, first=first)

    async def change[T](
        self, call: Call[T], name: str, message: str | Callable[[T], str], *, unless: str = ""
    ) -> T | None:
        """Apply a change and report it on stderr. A dry run previews it and returns None.

        The response goes to stdout unless the output format is `table`. A warning that contains
        `unless` says that nothing changed, and replaces the message.
        """
        if self.is_dry_run:
            await self._preview(call)
            return None
        try:
            response = await self.operator.connection.fetch(call, timeout_s=self.settings.timeout_s)
        except asyncio.CancelledError:
            print_status("the change may have been applied: check before you repeat it")
            raise
        result = decoded_answer(call, response)
        if not (unless and any(unless in warning for warning in response.warnings)):
            print_status(message if isinstance(message, str) else message(result))
        self.warn(response.warnings)
        if response.body and self.settings.output != "table":
            self.print_item(response.body, name)
        return result

    async def _preview(self, call: Call[Any]) -> None:
        dry_run = calls.dry_run(call)
        response = await self.operator.connection.fetch(dry_run, timeout_s=self.settings.timeout_s)
        preview = decoded_answer(dry_run, response)
        if self.settings.output in {"json", "jsonl"}:
            self.print_item(response.body, "resource")
        else:
            for line in describe_dry_run(preview):
                print_status(line)
        self.warn(response.warnings)


def print_raw(body: bytes) -> None:
    """Print a response unmodified, adding a newline only on a terminal."""
    click.echo(for_stdout(body.decode()), nl=sys.stdout.isatty())


def describe_dry_run(preview: DryRunAnswer) -> Iterator[str]:
    """Yield lines that describe the predicted effect of a change."""
    shards = "" if preview.shards is None else f" ({counted(preview.shards, 'shard')})"
    load = "" if preview.moved_load is None else f", load {preview.moved_load:.4g}"
    yield f"would {preview.would}{shards}{load}; nothing was changed"
    room = preview.room
    if room is not None and room.executors and room.has_capacity:
        yield (
            f"remaining executors: {room.executors} (capacity {room.capacity:.4g});"
            f" mean utilisation {room.mean_before:.0%} -> {room.mean_after:.0%}, peak"
            f" {room.hottest_before:.0%} -> {room.hottest_after:.0%} ({room.hottest_executor})"
        )
    if room is not None and room.unplaced:
        yield f"shards with no eligible executor: {room.unplaced}"
    if room is not None and room.pinned:
        yield f"shards that stay until they are unpinned: {room.pinned}"
    if preview.target_before is not None and preview.target_after is not None:
        yield f"destination utilisation: {preview.target_before:.0%} -> {preview.target_after:.0%}"


def print_warnings(warnings: Iterable[str]) -> None:
    """Print each warning to stderr."""
    for warning in warnings:
        print_status(f"warning: {warning}")


Handler = Callable[..., Awaitable[int | None]]


def command(
    group: click.Group,
    name: str,
    *,
    aliases: tuple[str, ...] = (),
    is_change: bool = False,
    can_watch: bool = False,
) -> Callable[[Handler], Handler]:
    """Add the decorated function to `group`. See `build_command`."""

    def register(body: Handler) -> Handler:
        click_command = build_command(name, body, is_change=is_change, can_watch=can_watch)
        group.add_command(click_command)
        for alias in aliases:
            group.add_command(click_command, alias)
        return body

    return register


def build_command(
    name: str, body: Handler, *, is_change: bool = False, can_watch: bool = False
) -> click.Command:
    """Make a command of an async function `(session, **arguments)`.

    The command also accepts the namespace and output options after its name. `is_change` adds
    `--dry-run`, and `can_watch` adds `--watch`.
    """

    @click.pass_context
    @functools.wraps(body)
    def run(
        context: click.Context,
        /,
        *,
        namespace: str | None,
        output: Format | None,
        no_header: bool,
        dry_run: bool = False,
        watch: bool = False,
        **arguments: Any,
    ) -> None:
        settings: Settings = context.obj
        settings = replace(
            settings,
            namespace=namespace or settings.namespace,
            output=output or settings.output,
            has_header=settings.has_header and not no_header,
        )
        if watch and settings.output == "json":
            raise click.UsageError("watching does not support -o json: use -o jsonl")
        handler = with_watch(body) if watch else body
        try:
            status = asyncio.run(_run(settings, handler, arguments, is_dry_run=dry_run))
        except errors.ShardCoordinatorError as error:
            print_status(cli_errors.format_error(context.command_path, error))
            status = cli_errors.exit_code(error)
        context.exit(status or cli_errors.DONE)

    function: Callable[..., Any] = run
    for option in _common_options(is_change=is_change, can_watch=can_watch):
        function = option(function)
    return click.command(name, help=body.__doc__)(function)


def with_watch(body: Handler) -> Handler:
    """Wrap a command so that it reruns on namespace events until interrupted."""

    async def watch_loop(session: Session, **arguments: Any) -> int | None:
        cursor: str | None = None
        while True:
            try:
                if cursor is None:
                    cursor = (await session.operator.events(session.namespace, limit=1)).cursor
                if sys.stdout.isatty():
                    click.echo(_CLEAR, nl=False)
                session.warn_of_next_old_read()
                await body(session, **arguments)
                await asyncio.sleep(WATCH_EVERY_S)
                page = await session.operator.events(
                    session.namespace, after=cursor, wait_s=WATCH_WAIT_S, limit=1_000
                )
                cursor = page.cursor
                if not sys.stdout.isatty() and session.is_table:
                    click.echo()
            except (errors.Unavailable, errors.RateLimited) as error:
                parts = [f"shardctl: {error}", proxies.hint_for(error), "retrying"]
                print_status(" — ".join(filter(None, parts)))
                await asyncio.sleep(WATCH_PAUSE_S)

    return watch_loop


def _common_options(*, is_change: bool, can_watch: bool) -> list[Callable[..., Any]]:
    options = [
        click.option("-n", "--namespace", metavar="NS", help="Namespace to operate on."),
        click.option(
            "-o",
            "--output",
            type=click.Choice(FORMATS, case_sensitive=False),
            help="Output format.",
        ),
        click.option("--no-header", is_flag=True, help="Omit column headers."),
    ]
    if is_change:
        text = "Validate and preview the change without applying it."
        options.append(click.option("--dry-run", is_flag=True, help=text))
    if can_watch:
        text = "Keep the output up to date until interrupted."
        options.append(click.option("-w", "--watch", is_flag=True, help=text))
    return options


async def _run(
    settings: Settings, body: Handler, arguments: dict[str, Any], *, is_dry_run: bool
) -> int | None:
    operator = Operator(settings.endpoints, timeout_s=settings.timeout_s, **credentials(settings))
    async with operator:
        session = Session(settings, operator, is_dry_run)
        session.warn_of_next_old_read()
        return await body(session, **arguments)


def credentials(settings: Settings) -> dict[str, Any]:
    """Return the token and TLS arguments for `Operator`."""
    tls = _tls_files(settings.ca_file, settings.certificate, settings.key)
    if settings.token_file is None:
        return {"tls": tls, "token": settings.token}
    try:
        TokenFile(settings.token_file)
    except TokenFileError as error:
        raise click.UsageError(f"--token-file or SHARDCTL_TOKEN_FILE: {error}") from None
    return {"tls": tls, "token_file": settings.token_file}


def _tls_files(ca_file: str | None, certificate: str | None, key: str | None) -> TlsFiles | None:
    if key is not None and certificate is None:
        raise click.UsageError("--key requires --certificate")
    try:
        return load_tls(ca_file, certificate, key)
    except ValueError as error:
        given = {"ca-file": ca_file, "certificate": certificate, "key": key}
        sources = ", ".join(
            f"--{name} or SHARDCTL_{name.upper().replace('-', '_')}"
            for name, path in given.items()
            if path is not None
        )
        raise click.UsageError(f"{sources}: {error}") from None
