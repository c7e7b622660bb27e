"""Helpers for the Python programs: printing results, and waiting until a node is killed."""

import os
import sys
import time
from importlib.metadata import version

PORT = int(sys.argv[1])
HOST = os.environ.get("SERVER")
URL = f"redis://{HOST}:{PORT}"
# The hosts and ports of all nodes. For a program "with Sentinel", those of the Sentinels.
NODES = [node.split(":") for node in os.environ.get("NODES", "").split(",")]
ATTEMPTS = 20
# Size of the queue or cache of a program "at volume".
ITEMS = 100_000

programs = {}
packages = {}
paused = False


def program(name, package=None):
    """Registers a program under the name that docs/reference/libraries.md shows. `package` names the package
    whose version is shown, if that differs from the program's name."""
    def register(function):
        programs[name] = function
        packages[name] = package or name
        return function
    return register


def show(label, call):
    """Prints a result. After a node was killed, repeats failed calls until one fails for good."""
    global paused
    for attempt in range(ATTEMPTS if paused else 1):
        try:
            result = call()
            break
        except Exception as error:
            result = f"{type(error).__name__}: {error}"
            time.sleep(0.1)
    else:
        attempt, paused = 0, False
    if attempt:
        print(f"REPEATED {attempt}")
    print(f"{label}: {result!r}", flush=True)


def pause():
    """Waits until a node was killed."""
    global paused
    print("PAUSE", flush=True)
    sys.stdin.readline()
    paused = True


def main():
    if len(sys.argv) < 3:
        for name in programs:
            print(f"{name}\t{version(packages[name])}")
    else:
        try:
            programs[sys.argv[2]]()
        except Exception as error:
            print(f"{type(error).__name__}: {error}")
