"""Counts the work of an operation, so that no result depends on the machine's speed.

A unit is one executed line of Python, or about 0.1 microseconds. A call such as `sorted` is one
line at any size, so only the benchmarks see the work inside it.
"""

import contextlib
import gc
import re
import selectors
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

NEXT_ITERATION = selectors.DefaultSelector.select.__code__
"""The event loop calls this once in each iteration."""

NOT_COUNTED = re.compile(
    r"/(tests|asyncio|aiohttp|yarl|logging|consensus|pysyncobj|_pytest)/|selectors|<frozen import"
)
"""The client and the transport, whose work depends on timing."""


@dataclass
class Cost:
    """The costliest runs of one operation, in units by function."""

    total: Counter = field(default_factory=Counter)
    block: Counter = field(default_factory=Counter)
    """The most work within one iteration of the event loop."""


@cache
def name_of(code):
    if NOT_COUNTED.search(code.co_filename):
        return None
    return f"{'/'.join(Path(code.co_filename).parts[-2:])}:{code.co_firstlineno} {code.co_qualname}"


class Meter:
    def __init__(self):
        self.costs = defaultdict(Cost)

    @contextlib.contextmanager
    def measure(self, operation):
        blocks = [defaultdict(int)]

        @cache
        def counter_of(name):
            def count(_frame, _event, _argument):
                blocks[-1][name] += 1
                return count

            return count

        def on_call(frame, _event, _argument):
            if name := name_of(frame.f_code):
                return counter_of(name)
            if frame.f_code is NEXT_ITERATION:
                blocks.append(defaultdict(int))
            return None

        previous = sys.gettrace()
        gc.disable()
        sys.settrace(on_call)
        try:
            yield
        finally:
            sys.settrace(previous)
            gc.enable()
        cost, total = self.costs[operation], Counter()
        for block in blocks:
            total.update(block)
        cost.total |= total
        cost.block = max(cost.block, *map(Counter, blocks), key=Counter.total)
