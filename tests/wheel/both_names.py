"""Input for mypy: the documented modules have the same types under both import names.

The kit can be imported as `shard_coordinator` or as `client`. `python -m tests.wheel` type-checks
this file against the installed wheel, with a sample of names from those modules. It is never
executed.
"""

from typing import assert_type

import client.blocking
import client.errors
import client.fencing
import client.outlooks
import client.testing
import client.views
from shard_coordinator import Router, blocking, errors, fencing, testing, views

assert_type(client.Router([], namespace="jobs"), Router)
assert_type(client.blocking.Operator([]), blocking.Operator)
assert_type(client.errors.NotFound(""), errors.NotFound)
assert_type(client.fencing.SqlFence(), fencing.SqlFence)
assert_type(client.fencing.keyvalue.SCRIPT.upper(), str)
assert_type(client.testing.LocalCluster(), testing.LocalCluster)


def check_views(shard: client.views.ShardView, plan: client.outlooks.PlanView) -> None:
    assert_type(shard, views.ShardView)
    assert_type(plan, views.PlanView)
