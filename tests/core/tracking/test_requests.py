"""The leader keeps an executor's report of its requests only while it is current."""

import pytest

from coordinator.core.model.reports import RecentRequests, RequestsReport
from tests.core.controller_world import World
from tests.core.queries.findings import send_heartbeat

REPORT = RequestsReport(window_s=60.0, recent=RecentRequests(count=5))


@pytest.mark.parametrize("end", ["omits_it", "falls_silent", "leaves"])
def test_a_report_is_not_shown_after_its_executor(end):
    world = World().run_until_settled()

    def current():
        return world.soft_state.requests.current(world.namespace, "e1", world.now)

    send_heartbeat(world, "e1", requests=REPORT)
    assert current() == REPORT
    if end == "omits_it":
        send_heartbeat(world, "e1")
    elif end == "falls_silent":
        world.partition("e1")
        world.run_for(world.namespace.info.policy.lease_ttl_s / 2 + 0.2)
    else:
        world.soft_state.forget_reports("e1")
    assert current() is None
