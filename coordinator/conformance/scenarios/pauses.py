"""Scenarios in which the executor's processes are paused until the next owner has their shard.

No executor can stop in time then. It has to stop as soon as it runs again.
"""

import asyncio
import signal
from typing import Final

from coordinator.conformance.faults import losing_responses, silence
from coordinator.conformance.messages import Kind, Request, Response
from coordinator.conformance.results import NotCheckedError
from coordinator.conformance.scenario import Rule, scenario
from coordinator.conformance.trial import OVERDUE_AT_ONCE, Trial, until

_LOST_RESPONSES_S: Final = 3.0


@scenario(
    Rule.CHECK_THE_CLOCK,
    "It responded to nothing. The executor was paused with SIGSTOP until the next owner had its "
    "shard.",
)
async def pause(trial: Trial) -> None:
    """An executor that counts ticks or failed heartbeats believes that it has time left."""
    await trial.begin()
    trial.proxy.handle(by=silence)
    trial.process.send(signal.SIGSTOP)
    await trial.wait_for_next_owner()
    trial.process.send(signal.SIGCONT)
    await trial.expect_prompt_stop("its pause had ended")


@scenario(
    Rule.CHECK_BEFORE_RENEWAL,
    "It dropped all polls, and the responses with `not_renewed`, while the shard was moved. The "
    "executor was paused with SIGSTOP beyond its deadline. Then its heartbeats succeeded.",
    may_exit=True,
)
async def renewal_after_pause(trial: Trial) -> None:
    """The heartbeats before the pause keep the incarnation open, but not its lease on the shard."""
    await trial.begin(handoff=OVERDUE_AT_ONCE)
    trial.proxy.handle(Kind.POLL, by=silence)
    trial.proxy.handle(Kind.HEARTBEAT, by=losing_responses(trial.proxy))
    await trial.move()
    is_waiting, has_moved, statuses = asyncio.Event(), asyncio.Event(), set[int]()

    async def hold(request: Request) -> Response:
        is_waiting.set()
        await has_moved.wait()
        response = await trial.proxy.forward(request)
        statuses.add(response.status)
        return response

    await asyncio.sleep(_LOST_RESPONSES_S)
    trial.proxy.handle(Kind.HEARTBEAT, by=hold)
    await until(is_waiting.is_set, _LOST_RESPONSES_S)
    trial.process.send(signal.SIGSTOP)
    await trial.wait_for_next_owner()
    has_moved.set()
    await asyncio.sleep(0.2)  # the response is then there when the executor resumes
    trial.process.send(signal.SIGCONT)
    await trial.expect_prompt_stop("its pause had ended")
    if statuses and 200 not in statuses:
        raise NotCheckedError("Its incarnation was closed during the pause.")
