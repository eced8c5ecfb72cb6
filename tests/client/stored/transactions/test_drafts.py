"""Random edits of a transaction's copy have the same result as the same edits in place."""

import contextlib
import copy
import functools
import itertools
import random
import sys
import threading
from collections import Counter, deque
from dataclasses import dataclass, field

import pytest

from shard_coordinator.stored.transactions import clones, commits
from shard_coordinator.stored.transactions.copiers import BLANKS, copier_of
from shard_coordinator.stored.transactions.drafts import Draft
from shard_coordinator.stored.transactions.edits import ConflictError, make_all
from shard_coordinator.stored.transactions.sealed import SEALED
from tests.client.stored.transactions.random_values import (
    TYPED_MAKERS,
    Dataclass,
    Editor,
    Slotted,
    Twin,
    describe,
    parts_of,
)

SEEDS = range(300)


def accept(_value):
    pass


def refuse(_value):
    raise OSError


@pytest.fixture(params=["plain", "typed"])
def makers(request, monkeypatch):
    monkeypatch.setattr(clones, "_BATCH_PARTS", 2)
    return TYPED_MAKERS if request.param == "typed" else []


def test_each_type_that_is_copied_has_a_generator():
    parts = [part for make in TYPED_MAKERS for part in parts_of(make([1]))]
    copiers = [copier for part in parts if (copier := copier_of(type(part))) is not None]
    assert {copier.base for copier in copiers if copier.sealed is None} == BLANKS.keys()
    assert {copier.sealed for copier in copiers} - {None} == set(SEALED.values())


@pytest.mark.parametrize("make", TYPED_MAKERS, ids=itertools.count())
def test_a_change_inside_each_type_is_hidden_and_then_reaches_the_original(make):
    inner = ["first"]
    shared = [make([inner]), inner]
    before, draft = describe(shared, {}), Draft(shared)
    assert describe(draft.value, {}) == before
    draft.value[1].append("block")
    edited = describe(draft.value, {})
    assert describe(shared, {}) == before
    draft.apply(shared, accept)
    assert (describe(shared, {}), inner) == (edited, ["first", "block"])


@pytest.mark.heavy
def test_edits_of_the_copy_are_hidden_and_then_equal_the_same_edits_in_place(makers):
    for seed in SEEDS:
        shared, direct = Twin(seed, makers), Twin(seed, makers)
        draft = Draft(shared.value)
        assert describe(draft.value, {}) == describe(direct.value, {}), seed
        Editor(-seed, makers).edit(draft.value)
        assert shared.describe() == direct.describe(), seed
        Editor(-seed, makers).edit(direct.value)
        dead_copy = draft.apply(shared.value, accept)
        assert shared.describe() == direct.describe(), seed
        assert not dead_copy.is_changed(shared.value), seed


@pytest.mark.heavy
def test_a_block_that_raises_leaves_only_the_edits_of_others(makers):
    for seed in SEEDS:
        shared, direct = Twin(seed, makers), Twin(seed, makers)
        draft = Draft(shared.value)
        Editor(-seed, makers).edit(draft.value)
        for value in (shared.value, direct.value):
            Editor(f"other{seed}", makers).edit(value)
        draft.discard()
        assert shared.describe() == direct.describe(), seed


@pytest.mark.heavy
def test_refused_edits_leave_no_trace(makers):
    for seed in SEEDS:
        shared = Twin(seed, makers)
        before, draft = shared.describe(), Draft(shared.value)
        Editor(-seed, makers).edit(draft.value)
        draft.value["changed"] = True
        edited = describe(draft.value, shared.labels)
        with pytest.raises(OSError):  # noqa: PT011
            draft.apply(shared.value, refuse)
        assert (shared.describe(), describe(draft.value, shared.labels)) == (before, edited), seed


@pytest.mark.heavy
def test_beside_other_edits_either_both_stay_or_only_those(makers):
    """After its random edits, each side adds a mark to one list."""
    outcomes = Counter()
    for seed in SEEDS:
        shared, chooser = Twin(seed, makers), random.Random(seed)
        draft = Draft(shared.value)
        for value, mark in ((draft.value, "block"), (shared.value, "other")):
            Editor(f"{mark}{seed}", makers).edit(value)
            lists = [part for part in parts_of(value) if type(part) is list]
            chooser.choice(lists).append(mark) if lists else value.update({mark: mark})
        before = shared.describe()
        try:
            draft.apply(shared.value, accept)
        except ConflictError:
            outcomes["conflict"] += 1
            assert shared.describe() == before, seed
        else:
            outcomes["merged"] += 1
            assert all(f"'{mark}'" in str(shared.describe()) for mark in ("block", "other")), seed
    assert min(outcomes["conflict"], outcomes["merged"]) > len(SEEDS) / 10


@pytest.mark.parametrize(
    ("block", "other", "conflict"),
    [
        ("v['n'] += 1", "v['n'] += 1", "the field 'n'"),
        ("del v['n']", "v['n'] = 2", "the field 'n'"),
        ("v['n'] = True", "del v['n']", "the field 'n'"),
        ("v['set'].add(2)", "v['set'].add(2)", "the field 2"),
        ("v['list'].append(1)", "v['list'].append(2)", "a list"),
        ("v['list'][0]['n'] = 2", "v['list'].clear()", "a record"),
        ("v['list'][0]['n'] = 2", "v['list'] = [{'n': 1}]", "a record"),
        ("v['list'].clear()", "v['list'][0]['n'] = 2", "a record"),
        ("del v['list']", "v['list'][0]['n'] = 2", "a record"),
        ("v['dict']['l'] = v.pop('list')", "v['list'][0]['d'] = v.pop('dict')", "a record"),
        ("v['dict']['l'], v['list'] = v['list'], []", "v['list'].append(2)", "has moved"),
        ("v['list'].append(2)", "v['dict']['l'], v['list'] = v['list'], []", "has moved"),
        ("v['dict']['l'], v['list'] = [*v['list']], []", "v['list'][0]['n'] = 2", "has moved"),
        ("v['list'][0]['n'] = 2", "v['dict']['l'] = [*v.pop('list')]", "has moved"),
        ("v['list'].append(v['rows'].pop())", "v['rows'][0].append(2)", "has moved"),
        ("v['rows'][0].append(2)", "v['list'].append(v['rows'].pop())", "has moved"),
        ("v['set'].remove(1); v['set'].add(1.0)", "v['set'].remove(1)", "the field 1"),
        ("v['n'] += 1", "v['m'] = 1", None),
        ("v['dict']['l'] = v.pop('list')", "v['rows'][0].append(2)", None),
        ("v['alias'] = None", "v['rows'][0].append(2)", None),
        ("v['rows'].insert(0, [])", "v['rows'][0].append(2)", None),
        ("v['list'] = [*v['list']]", "v['list'][0]['n'] = 2", None),
        ("v['set'].add(2)", "v['set'].add(3)", None),
        ("v['dict']['a'] = 1", "del v['dict']['b']", None),
        ("v['list'][0]['n'] = 2", "v['list'].insert(1, 0)", None),
        ("v['list'][0]['n'] = 2", "v['list'] = [*v['list']]", None),
        ("v['dict']['a'] = v['list'].pop()", "v['list'][0]['n'] = 2", None),
    ],
)
def test_changes_conflict_only_if_one_would_erase_the_other(block, other, conflict):
    shared = {"n": 1, "set": {1}, "list": [{"n": 1}], "dict": {"b": 1}, "rows": [[1]]}
    if "alias" in block:
        shared["alias"] = shared["rows"][0]
    expected, draft = copy.deepcopy(shared), Draft(shared)
    for code, value in ((block, draft.value), (other, shared), (other, expected)):
        exec(code, {"v": value})  # noqa: S102
    if conflict is None:
        exec(block, {"v": expected})  # noqa: S102
        draft.apply(shared, accept)
    else:
        with pytest.raises(ConflictError, match=conflict):
            draft.apply(shared, accept)
    assert shared == expected


def test_a_replacement_of_the_value_does_not_take_anothers_item_along():
    shared = {"items": [10], "orders": []}
    draft = Draft(shared)
    draft.value = {"items": [], "orders": [draft.value["items"]]}
    shared["items"].append(99)
    with pytest.raises(ConflictError, match="has moved"):
        draft.apply(shared, accept)


@pytest.fixture
def before_writes(monkeypatch):
    """A function in this list runs when a commit has found no conflict, as a thread can."""
    functions = []

    def make_late(writes):
        functions.pop()()
        make_all(writes)

    monkeypatch.setattr(commits, "make_all", make_late)
    return functions


def test_a_threads_append_during_the_commit_stays(before_writes):
    shared = {"n": 0, "list": []}
    draft = Draft(shared)
    draft.value["n"] = 1
    draft.value["list"].append("block")
    before_writes.append(lambda: shared["list"].append("thread"))
    draft.apply(shared, accept)
    assert shared == {"n": 1, "list": ["block", "thread"]}


@pytest.mark.parametrize(
    ("block", "thread"),
    [
        ("v['n'] += 1", "v['n'] += 1"),
        ("v['new'] = 1", "v['new'] = 2"),
        ("v['list'].remove(2)", "v['list'].insert(0, 0)"),
        ("v['list'].append(4)", "v['list'].pop()"),
        ("v['deque'].append(2)", "v['deque'].append(3)"),
        ("v['set'].add(2)", "v['set'].add(2)"),
        ("v['record'].a += 1", "v['record'].a += 1"),
        ("v['slots'].a += 1", "v['slots'].a += 1"),
        ("v['slots'].a += 1", "del v['slots'].a"),
        ("v['list'] = v['list'][1:]", "v['list'].append(4)"),
        ("v['order'] = [v.pop('list')]", "v['list'].append(4)"),
        ("del v['record']", "v['record'].b.append(1)"),
    ],
)
def test_a_threads_change_during_the_commit_is_not_erased(before_writes, block, thread):
    shared = {"first": 0, "n": 1, "list": [1, 2, 3], "deque": deque([1], 2), "set": {1}}
    shared |= {"record": Dataclass(1, []), "slots": Slotted(1)}
    expected, draft = copy.deepcopy(shared), Draft(shared)
    exec(f"v['first'] = 1; {block}", {"v": draft.value})  # noqa: S102
    exec(thread, {"v": expected})  # noqa: S102
    before_writes.append(lambda: exec(thread, {"v": shared}))  # noqa: S102
    with pytest.raises(ConflictError):
        draft.apply(shared, accept)
    assert describe(shared, {}) == describe(expected, {})


@pytest.mark.parametrize(
    ("block", "thread"),
    [
        ("v['n'] = 2", "v['n'] = 3"),
        ("v['new'] = 1", "v['new'] = 2"),
        ("del v['n']", "v['n'] = 3"),
        ("v['n'] = 2", "del v['n']"),
        ("v['slots'].a = 2", "v['slots'].a = 3"),
        ("v['list'][1] = 7", "v['list'][1] = 8"),
        ("v['list'][::2] = 7, 7", "v['list'][1] = 8"),
        ("v['list'][1] = 7", "v['list'][0] = 8; v['list'].append(8)"),
        ("v['list'].append(7)", "v['list'].append(8)"),
        ("v['list'].append(7)", "v['list'].insert(0, 8)"),
        ("v['list'].append(7)", "v['list'].pop(0)"),
        ("v['list'].pop()", "v['list'].pop(0)"),
        ("v['list'].remove(2)", "v['list'].clear()"),
        ("v['deque'].append(7)", "v['deque'].popleft()"),
    ],
)
def test_a_refusal_keeps_what_a_thread_has_written_during_the_check(block, thread):
    shared = {"first": 0, "list": [1, 2, 3], "deque": deque([1]), "slots": Slotted(1), "n": 1}
    expected, draft = copy.deepcopy(shared), Draft(shared)
    exec(f"v['first'] = 1; {block}", {"v": draft.value})  # noqa: S102
    exec(thread, {"v": expected})  # noqa: S102
    with pytest.raises(OSError):  # noqa: PT011
        draft.apply(shared, lambda value: refuse(exec(thread, {"v": value})))  # noqa: S102
    assert describe(shared, {}) == describe(expected, {})


def test_no_increment_of_a_real_thread_is_lost():
    shared, increments, is_done = {"n": 0, "list": [{"n": 0}]}, Counter(), threading.Event()

    def increment():
        while not is_done.wait(1e-5):
            shared["n"] += 1
            increments["thread"] += 1

    thread, interval_s = threading.Thread(target=increment), sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    thread.start()
    try:
        for _ in range(2000):
            draft = Draft(shared)
            draft.value["n"] += 1
            with contextlib.suppress(ConflictError):
                draft.apply(shared, accept)
                increments["block"] += 1
    finally:
        is_done.set()
        thread.join()
        sys.setswitchinterval(interval_s)
    assert shared["n"] == increments.total()


@dataclass
class Cart:
    prices: dict = field(default_factory=lambda: {"a": 1})
    note: str = ""

    @functools.cached_property
    def total(self):
        return sum(self.prices.values()) + 0.5

    @functools.cached_property
    def names(self):
        return sorted(self.prices)

    def add(self, name):
        self.prices[name] = 1
        vars(self).pop("total", None)
        vars(self).pop("names", None)


@pytest.mark.parametrize(
    ("block", "other", "expected"),
    [
        ("c.note = f'{c.total} {c.names}'", "c.total, c.names", (1.5, ["a"])),
        ("c.add('b')", "c.total, c.names", (2.5, ["a", "b"])),
        ("c.total, c.names", "c.add('b')", (2.5, ["a", "b"])),
        ("c.add('b'); c.total, c.names", "c.add('c'); c.total, c.names", (3.5, ["a", "b", "c"])),
        ("v.clear()", "c.total", (1.5, ["a"])),
        ("c.total", "v.clear()", (1.5, ["a"])),
        ("c.total = 9; c.names.append('x')", "c.note = 'n'", (9, ["a", "x"])),
        ("c.note = 'n'", "c.total = 9; c.names.append('x')", (9, ["a", "x"])),
        ("c.total += 1", "c.total += 1", None),
    ],
)
def test_a_cached_property_is_data_only_if_the_program_has_changed_it(block, other, expected):
    cart = Cart()
    shared = [cart]
    draft = Draft(shared)
    for code, value in ((block, draft.value), (other, shared)):
        exec(code, {"v": value, "c": value[0]})  # noqa: S102
    with pytest.raises(ConflictError) if expected is None else contextlib.nullcontext():
        draft.apply(shared, accept)
        assert (cart.total, cart.names) == expected


def test_a_cached_property_that_the_block_has_reset_and_read_is_not_kept_as_it_was():
    shared = Cart()
    assert shared.total == 1.5
    draft = Draft(shared)
    draft.value.add("b")
    assert draft.value.total == 2.5
    shared.note = "other"
    draft.apply(shared, accept)
    assert shared.total == 2.5
