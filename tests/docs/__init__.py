"""Checks that the documentation matches the product."""

import pytest

pytest.register_assert_rewrite("tests.docs.pages")
