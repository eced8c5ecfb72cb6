"""Runs the targets of `make fuzz` over their seeds and some mutations, without atheris.

A target raises if its decoder misbehaves. `consensus/test_fuzz.py` runs those of the Raft port.
"""

import random
import re
from pathlib import Path

import pytest

from tests.fuzz.catalog import ALL_TARGETS, OTHER_TARGETS
from tests.fuzz.corpus import mutated

MUTATIONS = 40


@pytest.mark.heavy
@pytest.mark.parametrize("name", OTHER_TARGETS)
def test_a_decoder_handles_its_seeds_and_their_mutations(name):
    check, _, seeds = OTHER_TARGETS[name]
    rng = random.Random(0)
    for data in (b"", *seeds, *(mutated(rng.choice(seeds), rng) for _ in range(MUTATIONS))):
        check(data)


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("api_parameter", b"%A4\xf2"),
        ("settings", b"LIMITS__BODY_TIMEOUT_S=1\xc9"),
        ("worker_address", b"::1%#"),
        ("worker_address", b"::1%@1"),
    ],
)
def test_an_input_that_the_fuzzer_found_is_refused_cleanly(name, data):
    ALL_TARGETS[name].check(data)


def test_the_readme_lists_exactly_the_targets():
    section = Path(__file__).with_name("README.md").read_text().split("## ")[1]
    cells = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    assert sorted(re.findall(r"`(\w+)`", " ".join(cells))) == sorted(ALL_TARGETS)
