"""Runs the checks of the Flask and Django programs, with current and older libraries."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from shard_coordinator.testing import private_node
from tests.client.fencing import servers
from tests.docs.pages import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not importlib.util.find_spec("flask_sqlalchemy"), reason="run `make test-recipes`"
    ),
]

VERSIONS = ["current", *sorted(file.stem for file in Path(__file__).parent.glob("older/*.txt"))]
WITH_STOP = ["generator", "callbacks"]
KINDS = ["job", "task", *WITH_STOP]
FLASK = ["flask", "check"]


@pytest.fixture(scope="module")
def run():
    with private_node(), servers.postgresql() as login:
        env = os.environ | {f"PG{name.upper()}": str(value) for name, value in login.items()}
        env["FLASK_APP"] = "tests.recipes.flask_program"

        def run_module(versions, *command):
            older = Path(sys.prefix, "older", versions)
            assert versions == "current" or older.is_dir(), "run `make test-recipes`"
            return subprocess.run(
                [sys.executable, "-m", *command],
                cwd=ROOT,
                env=env | {"PYTHONPATH": str(older)},
                timeout=300,
                check=False,
            ).returncode

        yield run_module


@pytest.mark.parametrize("versions", VERSIONS)
@pytest.mark.parametrize(
    "check",
    [
        *(f"tenants_have_own_transactions {kind}" for kind in KINDS),
        *(f"a_stop_saves_what_its_start_has_loaded {kind}" for kind in WITH_STOP),
        *(f"a_stop_ends_the_transaction_of_its_start {kind}" for kind in WITH_STOP),
        "a_stop_can_roll_back_sql_that_returned_rows",
        "more_async_runs_than_connections_can_read",
        "a_connection_in_g_is_not_shared_if_the_program_can_open_one",
        "a_failed_teardown_leaks_no_connection",
        "each_read_of_the_keys_has_a_new_session",
    ],
)
def test_flask(run, versions, check):
    assert run(versions, *FLASK, *check.split()) == 0


@pytest.mark.parametrize("versions", [one for one in VERSIONS if one != "2021"])
@pytest.mark.parametrize(
    "check",
    [
        "async_runs_have_own_transactions",
        "async_runs_can_read_from_a_pool_that_the_code_limits",
        "the_error_of_a_held_session_names_the_remedy",
        "more_tasks_than_connections_can_read",
        "a_waiting_task_keeps_a_transaction_that_it_needs",
        "a_change_to_an_object_of_the_command_is_reported",
        *(f"the_handlers_of_a_batch_lose_no_row {end}" for end in ("nothing", "flush", "commit")),
        "runs_in_one_slot_leave_the_session_of_the_command_alone",
    ],
)
def test_flask_sqlalchemy_3(run, versions, check):
    assert run(versions, *FLASK, *check.split()) == 0


@pytest.mark.parametrize(
    "check",
    [
        *(f"tenants_have_own_transactions {kind}" for kind in KINDS),
        *(f"a_stop_saves_what_its_start_has_loaded {kind}" for kind in WITH_STOP),
        *(f"the_handlers_of_a_batch_lose_no_row {end}" for end in ("nothing", "flush", "commit")),
        "named_sessions_are_separate_too",
        "more_tasks_than_connections_can_sleep",
        "a_check_ends_only_a_read_that_the_command_would_have_shared",
        "a_timeout_of_the_pool_is_explained",
        "async_runs_have_own_transactions",
        "async_runs_have_own_async_sessions",
        "more_async_runs_than_connections_can_read",
        "more_tasks_than_connections_can_read",
        "a_change_to_an_object_of_the_command_is_reported",
        "a_failed_teardown_leaks_no_connection",
        "dicts_with_other_contents_are_shared",
        "a_dict_with_a_session_for_each_tenant_is_still_found",
        "a_dict_of_connections_is_not_shared_if_the_program_can_open_them",
    ],
)
def test_flask_sqlalchemy_lite(run, check):
    app = "tests.recipes.flask_lite_program"
    assert run("current", "flask", "--app", app, "check", *check.split()) == 0


@pytest.mark.parametrize("versions", VERSIONS)
@pytest.mark.parametrize(
    "check",
    [
        *(f"tenants_have_own_zones_and_cache_clients {kind}" for kind in KINDS),
        "a_run_does_not_get_the_zone_of_the_last",
        "async_runs_have_own_zones",
        "no_async_run_gets_a_connection_that_broke_before",
        "an_async_task_that_catches_errors_reconnects",
        "a_forked_child_can_query_asynchronously",
        "a_generators_stop_reconnects",
        "generators_in_one_thread_have_own_transactions",
        "a_stores_functions_reconnect",
        "the_threads_of_a_batch_close_their_connections",
    ],
)
def test_django(run, versions, check):
    assert run(versions, "tests.recipes.django_program", *check.split()) == 0
