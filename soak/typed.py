"""Runs storms.py and large.py in turn, each on nodes of its own.

The simulators check the merge rules, but with few elements, and without real threads. These two
loads add that: readers that race with writers, and collections of 100,000 elements.
"""

import argparse
import os
import random
import sys
import tempfile
import time

import large
import storms
from clients import Wrong
from nodes import Nodes

BASE = int(os.environ.get("PORTS", "8640"))
# Length of one turn, in minutes.
TURN = 2


def turn(binary, count, run):
    """Runs one part on new nodes. Returns true if it passed and all nodes exited cleanly."""
    with tempfile.TemporaryDirectory(prefix="tombolo-types-") as folder:
        nodes = Nodes(binary, folder, BASE, count)
        try:
            nodes.start_all()
            run(nodes)
        except Wrong as problem:
            print(f"WRONG: {problem}")
            return False
        finally:
            ends = nodes.stop()
    return not any(ends)


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--minutes", type=float, required=True)
    options.add_argument("--binary", required=True)
    options.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    options = options.parse_args()
    print(f"SEED={options.seed}", flush=True)
    chance = random.Random(options.seed)
    end = time.monotonic() + 60 * options.minutes
    parts = [(3, lambda nodes, until: storms.run(nodes, chance, until)),
             (3, lambda nodes, _: large.run(nodes))]
    while time.monotonic() < end:
        for count, run in parts:
            until = min(end, time.monotonic() + 60 * TURN)
            if not turn(options.binary, count, lambda nodes: run(nodes, until)):
                sys.exit(1)


if __name__ == "__main__":
    main()
