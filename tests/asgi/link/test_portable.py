"""An exception in the owner's application is sent to the worker that forwarded the request.

`describe_error` turns it into plain data, from which `rebuild_error` makes an exception again.
"""

from pathlib import Path

import pytest

from shard_coordinator.values.errors import describe_error, rebuild_error


def test_an_exception_is_rebuilt_as_its_nearest_importable_class():
    class LocalError(KeyError):
        pass

    # A local class cannot be imported, so its base is used. Objects become text.
    error = LocalError("key", Path("file"))
    error.code, error.connection = 7, print
    rebuilt = rebuild_error(describe_error(error))
    assert (type(rebuilt), rebuilt.args) == (KeyError, ("key", Path("file")))
    assert vars(rebuilt) == {"code": 7, "connection": str(print)}


@pytest.mark.parametrize(
    ("module", "name"), [("os", "system"), ("builtins", "SystemExit"), ("not_imported", "Error")]
)
def test_only_exception_subclasses_from_imported_modules_are_rebuilt(module, name):
    """The data comes from another process, so it must not be able to call arbitrary functions."""
    assert rebuild_error({"classes": [(module, name)], "args": [], "attributes": {}}) is None
