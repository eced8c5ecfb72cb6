"""The record of requests for missing namespaces."""

from coordinator.api.http.missing_namespaces import NAMES_MAX, REMEMBER_S, MissingNamespaces


def test_names_are_bounded_and_expire():
    missing = MissingNamespaces()
    for number in range(2 * NAMES_MAX):
        missing.record(f"n{number}", 0.0)
        missing.record("wanted", 1.0)
    assert len(missing.recent(1.0)) == NAMES_MAX
    assert missing.recent(REMEMBER_S) == ["wanted"]
