"""`MissingNamespaces` remembers the nonexistent namespaces that clients recently requested.

After a cluster has lost its state, these names tell the operator what to recreate.
"""

from coordinator.api.http.missing_namespaces import NAMES_MAX, REMEMBER_S, MissingNamespaces


def test_names_are_bounded_and_expire():
    missing = MissingNamespaces()
    for number in range(2 * NAMES_MAX):
        missing.record(f"n{number}", now=0.0)
        missing.record("wanted", now=1.0)
    assert len(missing.recent(now=1.0)) == NAMES_MAX
    # The names from time 0 have just expired. "wanted" was recorded one second later.
    assert missing.recent(now=REMEMBER_S) == ["wanted"]
