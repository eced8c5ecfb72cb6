"""Mistakes in a `Method`, a handler or a call are reported before anything runs."""

from dataclasses import dataclass
from pathlib import Path

import pydantic
import pytest

from shard_coordinator import Executor, FencedOut, Method
from tests.client.calls.fleet import Work, work

type Json = dict[str, Json] | int


class Empty(pydantic.BaseModel):
    pass


@dataclass
class Tree:
    children: list[Tree]
    later: Later | None = None


early = Method[Tree, None]("early")


@dataclass
class Later:
    text: str


async def handle(_shard, _request):
    pass


async def generate(_shard, _request):
    yield


def new_executor():
    return Executor("http://node.test", namespace="test")


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Method[int, int](""), "1 to 64 printable"),
        (lambda: Method[int, int]("a\nb"), "printable"),
        (lambda: Method[int, int]("a", raises=KeyError), "a tuple"),
        (lambda: Method[int, int]("a", raises=(KeyboardInterrupt,)), "but has"),
        (lambda: Method[int, int]("a", raises=(FencedOut,)), "an exception of your own"),
        (lambda: new_executor().serve(Method("a"))(handle), "give both types"),
        (lambda: new_executor().serve(Method[int, list[Path]]("a")), "response: .*carry a Path"),
        (lambda: new_executor().serve(Method[Json, int]("a")), "request: .*Json contains itself"),
        (
            lambda: new_executor().serve(Method[None, int]("a"))(lambda _a, state: state),
            "before `state`",
        ),
        (
            lambda: new_executor().serve(Method[Empty, int]("a"))(lambda _a, stored: stored),
            "before",
        ),
        (lambda: new_executor().serve(handle), "expected a `Method`"),
        (lambda: new_executor().serve(work)(generate), "generator"),
        (lambda: new_executor().serve(work)(lambda _request: ""), "the shard and the request"),
        (lambda: new_executor().serve(work)(lambda _a, _b, state: state), "no `state`"),
        (lambda: new_executor().serve(work, max_calls=0)(handle), "max_calls must"),
    ],
)
def test_a_mistake_is_named_at_once(make, text):
    with pytest.raises((TypeError, ValueError), match=text):
        make()


def test_a_request_with_content_may_be_named_state():
    assert new_executor().serve(work)(lambda _shard, state: state)


def test_a_type_may_contain_itself_and_a_class_that_is_defined_later():
    assert new_executor().serve(early)(handle) is handle


async def test_a_method_has_one_handler_that_is_registered_before_the_start(fleet):
    executor = fleet.executor("a")
    executor.serve(work)(handle)
    with pytest.raises(ValueError, match="already has a handler"):
        executor.serve(Method[int, int]("work"))(handle)
    await fleet.enter(executor)
    with pytest.raises(RuntimeError, match="before entering"):
        executor.serve(early)(handle)


@pytest.mark.parametrize("timeout_s", [0, -1, float("nan")])
async def test_a_timeout_is_positive(fleet, timeout_s):
    with pytest.raises(ValueError, match="timeout_s"):
        await fleet.router.ask("x", work, Work(), timeout_s=timeout_s)
