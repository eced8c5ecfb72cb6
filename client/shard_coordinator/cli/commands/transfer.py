"""`shardctl backup`, `shard import` and `shard export`."""

import asyncio
import gzip
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

import click
from click.core import ParameterSource

from shard_coordinator import errors
from shard_coordinator._support.atomic_file import replace_file
from shard_coordinator.cli.commands.shards import shard
from shard_coordinator.cli.prompts import confirm, yes_option
from shard_coordinator.cli.session import Session, command, print_status
from shard_coordinator.cli.times import DURATION
from shard_coordinator.protocol import encoded
from shard_coordinator.transfer import operations, shard_file
from shard_coordinator.transfer.backup_file import read_backup
from shard_coordinator.transfer.records import BackupSummary
from shard_coordinator.transfer.sheet import read_text

NAMES_MAX: Final = 10
_FILE: Final = click.Path(dir_okay=False, path_type=Path)


@click.group()
def backup() -> None:
    """Save and restore namespaces, policies, shards and operator actions."""


@command(backup, "save")
@click.argument("file", type=_FILE)
@click.option("--force", is_flag=True, help="Replace a file that is not a backup of this cluster.")
async def save(session: Session, *, file: Path, force: bool) -> None:
    """Save a consistent backup of all namespaces."""
    if str(file) == "-":
        raise click.UsageError("a backup needs a file name; it cannot go to standard output")
    with _file_errors("write", file):
        summary = await session.operator.save_backup(file, force=force)
    _report(session, f"saved {file}", summary)


@command(backup, "verify")
@click.argument("file", type=_FILE)
async def verify(session: Session, *, file: Path) -> None:
    """Check a backup's checksum and show its contents. Needs no cluster."""
    with _file_errors("read", file):
        _, summary = read_backup(file)
    _report(session, f"{file} is intact", summary)


@command(backup, "restore", is_change=True)
@click.argument("file", type=_FILE)
@click.option(
    "--only", multiple=True, metavar="NS", help="Restore only this namespace. Repeatable."
)
async def restore(session: Session, *, file: Path, only: tuple[str, ...]) -> None:
    """Restore all namespaces of a backup. Safe to repeat after an interruption.

    Policies are replaced. Shards, pins, parks, drains and cordons are added, and none are removed.
    """
    context = click.get_current_context()
    sources = [c.get_parameter_source("namespace") for c in (context, context.find_root())]
    if ParameterSource.COMMANDLINE in sources and not only:
        raise click.UsageError("-n does not limit a restore: use --only")
    with _file_errors("read", file), _advise_repeat(session, "restore"):
        summary = await session.operator.restore_backup(
            file, namespaces=only, dry_run=session.is_dry_run
        )
    _report(session, f"{'would restore' if session.is_dry_run else 'restored'} {file}", summary)


@command(backup, "abandon", is_change=True)
@yes_option
async def abandon(session: Session, *, yes: bool) -> None:
    """Let a partly restored namespace start its shards without the rest of the backup."""
    name = session.namespace
    confirm("Shards that are parked in the backup may start.", name, skip=yes or session.is_dry_run)
    await session.change(operations.end_restore(name), "namespace", f"ended the restore of {name}")


@command(shard, "import", is_change=True)
@click.argument("file", type=click.File("rb"))
@click.option(
    "--join-timeout",
    type=DURATION,
    default=f"{operations.JOIN_TIMEOUT_S:g}s",
    show_default=True,
    help="How long shards wait for executors that have not joined.",
)
async def import_(session: Session, *, file: BinaryIO, join_timeout: float) -> None:
    """Import shards from CSV or JSON lines: key, and optionally executor, load and pinned.

    An unassigned shard goes to its executor. A running shard moves only if it is pinned. The file
    `-` is standard input.
    """
    namespace, name = session.namespace, getattr(file, "name", "<stdin>")
    records, notes = shard_file.parse_shards(read_text(file, name), name)
    for note in notes:
        print_status(f"warning: {note}")
    with _advise_repeat(session, "import"):
        report = await session.operator.import_shards(
            namespace, records, join_timeout_s=join_timeout, dry_run=session.is_dry_run
        )
    print_status(
        f"{'would import' if session.is_dry_run else 'imported'} {len(records)} shards:"
        f" {report.created} new, {report.preferred} with a preferred owner,"
        f" {sum(bool(record.pin) for record in records)} pinned,"
        f" {sum(record.parked is not None for record in records)} parked"
    )
    if report.owned_elsewhere:
        print_status(f"warning: {report.owned_elsewhere} already run elsewhere and stay there")
    if report.absent_executors:
        print_status(
            f"not joined yet: {_names(report.absent_executors)};"
            f" unassigned shards wait up to {join_timeout:g} s for them"
        )
    if not session.is_table:
        session.print_item(encoded(report), "created")


@command(shard, "export")
@click.argument("file", type=_FILE, default="-")
async def export(session: Session, *, file: Path) -> None:
    """Write all shards for `shard import`, to a file or standard output.

    The format is CSV, unless -o or the file's extension is json or jsonl.
    """
    records = await session.operator.export_shards(session.namespace)
    is_compressed = file.suffix.lower() == ".gz"
    extension = (file.with_suffix("") if is_compressed else file).suffix.lower().lstrip(".")
    match extension if session.is_table else session.settings.output:
        case "json":
            data = encoded([*map(shard_file.file_fields, records)]) + b"\n"
        case "jsonl" | "ndjson":
            data = shard_file.to_json_lines(records)
        case "name":
            data = "".join(f"{record.key}\n" for record in records).encode()
        case "xls" | "xlsx" | "ods" | "tsv":
            raise click.UsageError(f"cannot write .{extension} files: use .csv or .jsonl")
        case _:
            data = shard_file.to_csv(records, has_header=session.settings.has_header)
    if str(file) == "-":
        click.echo(data if hasattr(sys.stdout, "buffer") else data.decode(), nl=False)
        return
    with _file_errors("write", file):
        replace_file(file, [gzip.compress(data) if is_compressed else data])
    print_status(f"exported {len(records)} shards to {file}")


@contextmanager
def _file_errors(verb: str, file: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise errors.BadFile(f"cannot {verb} {file}: {error.strerror or error}") from None


@contextmanager
def _advise_repeat(session: Session, operation: str) -> Iterator[None]:
    try:
        yield
    except (errors.Unavailable, asyncio.CancelledError):
        if not session.is_dry_run:
            print_status(f"the {operation} may be incomplete: run the same command again")
        raise


def _report(session: Session, result: str, summary: BackupSummary) -> None:
    print_status(
        f"{result}: cluster {summary.cluster_id} at {summary.saved_at};"
        f" namespaces: {_names(summary.namespaces) or 'none'};"
        f" {summary.shards} shards ({summary.pinned} pinned, {summary.parked} parked),"
        f" {summary.drains} drains, {summary.cordons} cordons"
    )
    if not session.is_table:
        session.print_item(encoded(summary), "cluster_id")


def _names(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(names[:NAMES_MAX]) + more
