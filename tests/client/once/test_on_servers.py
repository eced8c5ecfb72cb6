"""Repeats on PostgreSQL and MariaDB the tests whose bank is otherwise only on SQLite."""

import inspect

from tests.client.fencing.databases import run_on_databases
from tests.client.once import test_calls, test_deletions, test_gates, test_messages, test_states

pytestmark = run_on_databases("postgresql", "mariadb")

_NEED_SQLITE = {"test_a_program_without_once_has_no_statement_about_notes"}


def _has_default_bank(test):
    marks = getattr(test, "pytestmark", ())
    has_kind = any(mark.name == "parametrize" and mark.args[0] == "kind" for mark in marks)
    return "bank" in inspect.signature(test).parameters and not has_kind


globals().update(
    (name, test)
    for module in (test_calls, test_deletions, test_gates, test_messages, test_states)
    for name, test in vars(module).items()
    if name.startswith("test_") and name not in _NEED_SQLITE and _has_default_bank(test)
)
