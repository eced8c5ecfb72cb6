"""Workers of different releases agree on the attempt counts in the errors of jobs."""

import pytest

from tests.compat.compare import lost_or_changed_values
from tests.compat.job_error_script import meaning_of, written_records
from tests.compat.release import read_fixture_of_each_release, versions_and_keys

ERRORS = read_fixture_of_each_release("job_errors.json")

pytestmark = pytest.mark.parametrize(("version", "name"), versions_and_keys(ERRORS))


def test_a_released_record_keeps_its_meaning(version, name):
    recorded = ERRORS[version][name]
    assert meaning_of(recorded["record"]) == recorded["meaning"]


def test_a_record_is_written_as_the_release_reads_it(version, name):
    assert lost_or_changed_values(ERRORS[version][name]["record"], written_records()[name]) == []
