"""The layouts of the tables of scheduled jobs."""

from typing import Final

from shard_coordinator.cli.output import Column, Row, TableLayout, field_column, format_age

_NEVER: Final = "9999-"  # begins the next run of a job that has no schedule


def _longest_run(row: Row) -> str | None:
    run = row.get("longest_run")
    return f"{run['key']} ({format_age(run['running_s'])})" if run else None


def _longest_wait(row: Row) -> str | None:
    wait = row.get("longest_wait")
    return f"{wait['key']} ({format_age(wait['late_s'])})" if wait else None


def _last_failure(row: Row) -> str | None:
    failure = row.get("last_failure")
    return f"{failure['key']}: {failure['last_error']}" if failure else None


def _next_run(row: Row) -> str | None:
    return None if row["next_run"].startswith(_NEVER) else str(row["next_run"])


def _to_second(time: str | None) -> str | None:
    return time and time.partition(".")[0] + "Z"


def _current_error(row: Row) -> object:
    return row["last_error"] if row["state"] == "failing" else None


_STATE: Final = (
    Column("STATE", lambda row: row.get("state"), needs="state"),
    Column("RUNNING", lambda row: format_age(row.get("running_s")), needs="running_s"),
    Column("LATE", lambda row: format_age(row.get("late_s")), needs="late_s"),
)
JOBS: Final = TableLayout(
    "jobs",
    "name",
    (
        field_column("name", "JOB"),
        *map(field_column, ("schedule", "shards", "running", "late", "failing")),
        Column("LONGEST-RUN", _longest_run, needs="longest_run"),
        Column("LAST-ERROR", _last_failure, needs="last_failure"),
        Column("LONGEST-WAIT", _longest_wait, needs="longest_wait"),
    ),
)
SHARDS_OF_JOB: Final = TableLayout(
    "shards",
    "key",
    (
        field_column("key"),
        *_STATE,
        field_column("executor", wide=True),
        Column("LAST-RUN", lambda row: _to_second(row["last_run"])),
        field_column("duration_s", "SECONDS", wide=True),
        Column("NEXT-RUN", lambda row: _to_second(_next_run(row))),
        field_column("last_error_at", "FAILED", wide=True),
        Column("ERROR", _current_error, needs="last_error"),
    ),
)
JOBS_OF_SHARD: Final = TableLayout(
    "jobs",
    "name",
    (
        field_column("name", "JOB"),
        field_column("last_run"),
        field_column("duration_s", "SECONDS"),
        Column("NEXT-RUN", _next_run),
        *_STATE,
        field_column("last_error_at", "FAILED"),
        field_column("last_error", "ERROR"),
    ),
)
