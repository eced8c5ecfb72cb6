"""`shardctl backup`, `shard import` and `shard export`."""

import gzip
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import click
from click.core import ParameterSource

from shard_coordinator import errors
from shard_coordinator._support.atomic_file import replace_file
from shard_coordinator._support.plurals import counted
from shard_coordinator.admin.transfer import operations, shard_file
from shard_coordinator.admin.transfer.backup_file import is_backup, read_backup
from shard_coordinator.admin.transfer.records import BackupSummary, Difference, Progress
from shard_coordinator.admin.transfer.sheet import read_text
from shard_coordinator.cli.commands.shards import shard
from shard_coordinator.cli.console import for_stdout, print_status
from shard_coordinator.cli.prompts import confirm, has_terminal, interrupted_by, yes_option
from shard_coordinator.cli.session import Session, command, print_warnings
from shard_coordinator.cli.times import DURATION
from shard_coordinator.wire.protocol import encoded

NAMES_MAX: Final = 10
_FILE: Final = click.Path(dir_okay=False, path_type=Path)


@click.group()
def backup() -> None:
    """Save and restore namespaces, policies, shards and operator actions."""


@command(backup, "save")
@click.argument("file", type=_FILE)
@click.option("--force", is_flag=True, help="Replace a file that is not a backup of this cluster.")
async def save(session: Session, *, file: Path, force: bool) -> None:
    """Save a consistent backup of all namespaces.

    The file is replaced atomically, and gets mode 0600. It omits leases, cursors, events, the
    results of drains and the cluster's members.
    """
    if str(file) == "-":
        raise click.UsageError("a backup needs a file name; it cannot go to standard output")
    with _file_errors("write", file):
        summary = await session.operator.save_backup(file, force=force)
    _report(session, f"saved {file}", summary)


@command(backup, "verify")
@click.argument("file", type=_FILE)
async def verify(session: Session, *, file: Path) -> None:
    """Check a backup's checksum and show its contents. Needs no cluster.

    A backup of version 1 is JSON lines. The first has `format`, `version`, `cluster_id`, `saved_at`
    and `next_epoch`. Each further line is the `part` of one page of `GET /v1/backup`. The last has
    the `sha256` of all bytes before it, which detects damage, but not deliberate changes.
    """
    with _file_errors("read", file):
        _, summary = read_backup(file)
    _report(session, f"{file} is intact", summary)


@command(backup, "restore", is_change=True)
@click.argument("file", type=_FILE)
@click.option(
    "--only", multiple=True, metavar="NS", help="Restore only this namespace. Repeatable."
)
@click.option(
    "--replace",
    is_flag=True,
    help="Also remove the pins, parks, drains, cordons and pause that the backup lacks, and such"
    " shards if their namespace has no executors.",
)
@click.option(
    "--require-standby",
    is_flag=True,
    help="Fail unless every namespace becomes a standby. Use it before a switch.",
)
@yes_option
async def restore(
    session: Session,
    *,
    file: Path,
    only: tuple[str, ...],
    replace: bool,
    require_standby: bool,
    yes: bool,
) -> None:
    """Restore all namespaces of a backup. Safe to repeat after an interruption.

    Policies are replaced. Shards, pins, parks, drains and cordons are added. The differences are
    listed first, and a terminal asks before destructive ones. Without a terminal, those need --yes
    if executors run their namespace, unless it is a standby or still recovering. A restored pin
    runs its shard even if no executor lists the key. Only a dry run compares the shards of a
    recovering namespace that has over 10,000.

    Nothing changes if the file is damaged, if a namespace exists with another kind or shard count,
    or if a pin contradicts the saved policy. --replace removes such pins.

    A restored drain begins again, and its result is `restored` where it would be `ok`. Loads count
    as past measurements, and can be lost if the leader changes within two minutes. A recreated
    shard shows epoch 0 until it is assigned. After an election, a restore can wait for half a
    lease, until the leader knows which executors respond.

    While a mass failure holds the shards of executors with on_lease_loss=continue, the cluster's
    own backup keeps the present on_lease_loss, lease_ttl_s, heartbeat_interval_s and
    mass_failure_*. Restore again afterwards to get their saved values.
    """
    context = click.get_current_context()
    sources = [c.get_parameter_source("namespace") for c in (context, context.find_root())]
    if ParameterSource.COMMANDLINE in sources and not only:
        raise click.UsageError("-n does not limit a restore: use --only")
    asks = not (yes or session.is_dry_run)
    with _report_failure(session, "shards") as on_progress, _file_errors("read", file):
        run = partial(
            session.operator.restore_backup,
            file,
            namespaces=only,
            dry_run=session.is_dry_run,
            replace=replace,
            require_standby=require_standby,
            on_progress=on_progress,
        )
        try:
            summary = await run(review=partial(_review, asks=asks))
        except _ConfirmationNeededError as needed:
            confirm(_describe_destruction(needed.args[0]), "restore", skip=False)
            summary = await run(review=partial(_require_shown, needed.args[0]))
    _report(session, f"{'would restore' if session.is_dry_run else 'restored'} {file}", summary)


class _ConfirmationNeededError(Exception):
    """Ends a restore before its first change. The argument is the list of differences."""


def _review(differences: list[Difference], *, asks: bool) -> None:
    for difference in differences:
        mark, items = "!" if difference.is_destructive else " ", difference.items
        names = f": {_names(items, difference.count)}" if items else ""
        print_status(f"{mark} {difference.namespace}: {difference.change}{names}")
    if not differences:
        print_status("no differences, except for loads, preferred owners and epochs")
    # A script may keep a standby, or fill a new cluster, without --yes.
    guarded = (one for one in differences if one.is_in_service or has_terminal())
    if asks and any(difference.is_destructive for difference in guarded):
        raise _ConfirmationNeededError(differences)


def _describe_destruction(differences: list[Difference]) -> str:
    names = sorted({d.namespace for d in differences if d.is_destructive and d.is_in_service})
    running = f", and executors run {_names(names, len(names))}" if names else ""
    return f"The changes marked with ! are destructive{running}."


def _require_shown(shown: list[Difference], differences: list[Difference]) -> None:
    if any(one.is_destructive and one not in shown for one in differences):
        raise errors.Conflict("the cluster has changed since the differences were listed")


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
    `-` is standard input, and a file may be gzipped. An empty cell changes nothing.

    \b
    key           Required. An open namespace creates a missing shard.
    executor      The preferred owner of an unassigned shard.
    load          In the unit of capacity. The first measurement replaces it.
    pinned        true pins the shard to `executor`, and false unpins it.
    pinned_to     Another executor to pin the shard to.
    pin_reason    The reason for the pin.
    pinned_until  The pin's expiry.
    parked        true parks the shard. An import never unparks one.
    park_reason   The reason for the park.
    parked_until  The park's expiry. A park that has expired is skipped.
    asleep_until  When the key must run. Alone, it creates no shard.

    A reason or an expiry needs the column of its pin or park.

    A CSV file may be as spreadsheets write it: separated by commas, semicolons, tabs or |, in UTF-8
    or UTF-16, with title rows, and with local number formats that can be read in only one way.
    Unknown columns and a `Total` row are skipped with a warning. Duplicate keys are an error, and
    so are keys that a spreadsheet has rounded, such as 1.2E+11.

    The whole file is checked first, also against max_shards, pools and ceilings. The wait for
    executors counts from the namespace's latest import.
    """  # noqa: D301 - click needs the backspace to keep the table's lines
    namespace, name = session.namespace, getattr(file, "name", "<stdin>")
    with _report_failure(session, "rows") as on_progress:
        records, notes = shard_file.parse_shards(read_text(file, name), name)
        print_warnings(notes)
        report = await session.operator.import_shards(
            namespace,
            records,
            join_timeout_s=join_timeout,
            dry_run=session.is_dry_run,
            on_progress=on_progress,
        )
    print_status(
        f"{'would import' if session.is_dry_run else 'imported'} {counted(len(records), 'shard')}:"
        f" {report.created} new, {report.preferred} with a preferred owner,"
        f" {sum(bool(record.pin) for record in records) - report.expired_pins} pinned,"
        f" {sum(record.parked is not None for record in records) - report.expired_parks} parked"
    )
    if report.expired_pins:
        print_status(f"warning: skipping {counted(report.expired_pins, 'expired pin')}")
    if report.expired_parks:
        print_status(f"warning: skipping {counted(report.expired_parks, 'expired park')}")
    if report.earlier_wakes:
        print_status(
            f"warning: not postponing {counted(report.earlier_wakes, 'wake')}, because the earlier"
            " time wins; to hold a key back, park it with `shardctl shard drain`"
        )
    if report.owned_elsewhere:
        print_status(f"warning: {report.owned_elsewhere} already run elsewhere and stay there")
    if report.absent_executors:
        print_status(
            f"not joined yet: {_names(report.absent_executors)};"
            f" unassigned shards wait up to {join_timeout:g} s for them, and then go to other"
            " executors, even if an old process still runs them"
        )
    if not session.is_table:
        session.print_item(encoded(report), "created")


@command(shard, "export")
@click.argument("file", type=_FILE, default="-")
async def export(session: Session, *, file: Path) -> None:
    """Write all shards for `shard import`, to a file or standard output.

    The format is CSV, unless -o or the file's extension is json or jsonl. Loads have 15 digits. In
    CSV, an apostrophe precedes text that a spreadsheet would evaluate or convert, such as =A1, 007
    or 1-2. Only `shard import` removes it. An export refuses to overwrite a backup.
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
        is_binary = hasattr(sys.stdout, "buffer") and not sys.stdout.isatty()
        click.echo(data if is_binary else for_stdout(data.decode()), nl=False)
        return
    with _file_errors("write", file):
        if is_backup(file):
            raise errors.BadFile(f"{file} is a backup: choose another name, or delete it first")
        replace_file(file, [gzip.compress(data) if is_compressed else data])
    print_status(f"exported {counted(len(records), 'shard')} to {file}")


@contextmanager
def _file_errors(verb: str, file: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise errors.BadFile(f"cannot {verb} {file}: {error.strerror or error}") from None


@contextmanager
def _report_failure(session: Session, unit: str) -> Iterator[Callable[[Progress], None]]:
    """Yield a progress callback. After an error or an interruption, say how much was applied."""
    latest: deque[Progress] = deque(maxlen=1)
    try:
        with interrupted_by(signal.SIGTERM):
            yield latest.append
    except BaseException as error:
        if latest:
            (progress,) = latest
            is_unknown = progress.pending and not isinstance(error, errors.Refused)
            more = f", and possibly {progress.pending} more" if is_unknown else ""
            print_status(
                f"incomplete: applied {progress.applied} of {progress.total} {unit}{more};"
                " it is safe to run the same command again"
            )
        elif not session.is_dry_run:
            print_status(f"applied 0 {unit}; nothing was changed")
        raise


def _report(session: Session, result: str, summary: BackupSummary) -> None:
    print_status(
        f"{result}: cluster {summary.cluster_id} at {summary.saved_at};"
        f" namespaces: {_names(summary.namespaces) or 'none'};"
        f" {counted(summary.shards, 'shard')}"
        f" ({summary.pinned} pinned, {summary.parked} parked),"
        f" {counted(summary.drains, 'drain')}, {counted(summary.cordons, 'cordon')}"
        + (f", {counted(summary.wakes, 'wake')}" if summary.wakes else "")
    )
    if not session.is_table:
        session.print_item(encoded(summary), "cluster_id")


def _names(names: list[str], count: int = 0) -> str:
    hidden = max(count, len(names)) - NAMES_MAX
    return ", ".join(names[:NAMES_MAX]) + (f" and {hidden} more" if hidden > 0 else "")
