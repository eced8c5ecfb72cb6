"""Plays generated lives, and prints each broken promise. Set PYTHONHASHSEED to repeat a life."""

import argparse
import gc
import logging
import sys
from collections import Counter

from tests.fleet.lives.play import play
from tests.fleet.lives.promises import Promise
from tests.fleet.lives.spec import draw


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.fleet.lives", description=__doc__)
    parser.add_argument("seed", type=int, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of lives; default 1")
    parser.add_argument("--trace", action="store_true", help="print everything that happens")
    args = parser.parse_args()
    logging.disable(logging.CRITICAL)
    gc.set_threshold(50_000)
    broken = Counter()
    for spec in map(draw, range(args.seed, args.seed + args.count)):
        if breaches := play(spec, traces=args.trace):
            print(spec)
        for promise, event, detail in breaches:
            print(f"    {promise.name} in {event}: {detail}", flush=True)
        broken.update({breach.promise for breach in breaches})
        gc.collect()
    for promise in Promise:
        print(f"{broken[promise]} of {args.count} lives break {promise.name}: {promise.value}")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
