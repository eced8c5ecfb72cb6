"""The package's exports. tests/test_architecture.py checks what importing them loads."""

import shard_coordinator
from shard_coordinator import errors


def test_every_exported_name_exists_and_is_documented():
    assert sorted(shard_coordinator.__all__) == shard_coordinator.__all__
    for name in shard_coordinator.__all__:
        assert getattr(shard_coordinator, name).__doc__, name


def test_every_error_is_exported_and_in_the_class_tree_of_the_errors_docstring():
    error_names = {
        name
        for name, value in vars(errors).items()
        if isinstance(value, type) and issubclass(value, errors.ShardCoordinatorError)
    }
    assert error_names <= set(shard_coordinator.__all__)
    assert error_names <= set(errors.__doc__.replace("─", " ").split())
