"""Hand-written histories that test the checker. Each illegal history has a legal twin."""

import dataclasses

from . import checks
from .history import OK, REFUSED, UNKNOWN, History, Op
from .workloads import Appends, Expiry, Ids, Locks, Queue, Register, Transfers, Types


@dataclasses.dataclass
class Either:
    """The one place in which the twins differ."""
    right: object
    wrong: object


ALL = [(0, None), (1, None), (2, None)]
SEVEN = ("set", 7)
# A request is its kind, argument and result. It may go on with its outcome, and the time of its
# call. By default a request is called each second, and every request takes a millisecond.
STRICT = {
    "an id is given twice": (Ids, [
        ("incr", None, 1), ("incr", None, Either(2, 1)), ("final", None, [2])]),
    "ids go back in time": (Ids, [
        ("incr", None, 2), ("incr", None, 1, OK, Either(0, 1)), ("final", None, [2])]),
    "a refused increment counts": (Ids, [
        ("incr", None, None, Either(UNKNOWN, REFUSED)), ("incr", None, 2), ("final", None, [2])]),
    "an increment is executed twice": (Ids, [
        ("incr", None, None, UNKNOWN), ("final", None, [Either(1, 2)])]),
    "an increment is lost": (Ids, [("incr", None, 1), ("final", None, [Either(1, None)])]),
    "a read is stale": (Register, [
        ("set", (None, 1), "OK"), ("set", (None, 2), "OK"), ("read", None, [Either(2, 1)])]),
    "a value returns": (Register, [
        ("set", (None, 1), None, UNKNOWN), ("set", (None, 2), "OK"), ("read", None, [1]),
        ("read", None, [Either(1, 2)])]),
    "a refused write is read": (Register, [
        ("set", (None, 1), None, Either(UNKNOWN, REFUSED)), ("read", None, [1])]),
    "WATCH misses a write": (Register, [
        ("set", (None, 1), "OK"), ("watch", (0, 2), Either(None, ["OK"]))]),
    "a script swaps a stale value": (Register, [
        ("set", (None, 1), "OK"), ("script", (0, 2), Either(1, 0))]),
    "a lock is given while it is held": (Locks, [
        ("acquire", None, 1), ("acquire", None, 2, OK, Either(1, 0.01)), ("final", None, [2, 2])]),
    "a former holder releases the lock": (Locks, [
        ("acquire", None, 1), ("acquire", None, 2), ("release", 1, Either(0, 1)),
        ("final", None, [None, 2])]),
    "a token is given twice": (Locks, [
        ("acquire", None, 1), ("release", 1, 1), ("acquire", None, Either(2, 1)),
        ("final", None, [None, 2])]),
    "an expired value is seen again": (Expiry, [
        ("acquire", None, 1), ("read", None, [None, 1]), ("final", None, [Either(None, 1), 1])]),
    "half a transfer is seen": (Transfers, [("read", None, [-5, Either(5, None), None])]),
    "an account is overdrawn": (Transfers, [("script", None, [Either(-20, -21), 21])]),
    "an append is lost": (Appends, [
        ("append", [(0, 1)], [1]), ("final", ALL, [Either([1], []), [], []])]),
    "half a transaction stays": (Appends, [
        ("append", [(0, 1), (1, 2)], None, UNKNOWN), ("final", ALL, [[1], Either([2], []), []])]),
    "a read has an element that does not stay": (Appends, [
        ("append", [(0, 1)], [1]), ("read", ALL, [[Either(1, 2)], [], []]),
        ("final", ALL, [[1], [], []])]),
    "two transactions miss each other's writes": (Appends, [
        ("append", [(0, 1), (1, None)], [1, []]),
        ("append", [(1, 2), (0, None)], [1, Either([1], [])], OK, 0),
        ("final", ALL, [[1], [2], []])]),
    "a job is lost": (Queue, [
        ("push", 1, 1, Either(UNKNOWN, OK)), ("final", None, [[], []])]),
    "a refused job is there": (Queue, [
        ("push", 1, None, Either(UNKNOWN, REFUSED)), ("final", None, [[1], []])]),
    "a job is claimed twice": (Queue, [
        ("push", 1, 1), ("claim", None, 1), ("claim", None, Either(None, 1)),
        ("final", None, [[], [1]])]),
    "a claimed job returns": (Queue, [
        ("push", 1, 1), ("claim", None, 1), ("final", None, Either([[], [1]], [[1], []]))]),
    "a refused claim takes a job": (Queue, [
        ("push", 1, 1), ("claim", None, None, Either(UNKNOWN, REFUSED)), ("final", None, [[], [1]])]),
    "a job overtakes another": (Queue, [
        ("push", 1, 1), ("push", 2, 2), ("final", None, [Either([1, 2], [2, 1]), []])]),
}
ORDERED = {
    "an id is given twice, and a read may be stale": (Ids, [
        ("incr", None, 1), ("read", None, [None]), ("incr", None, Either(2, 1)),
        ("final", None, [2])]),
}
MERGED = {
    "the increment of one side is lost": (Ids, [
        ("incr", None, 1), ("incr", None, 1), ("final", None, [Either(2, 1)])]),
    "the append of one side is lost": (Appends, [
        ("append", [(0, 1)], [1]), ("append", [(0, 2)], [1]),
        ("final", ALL, [Either([2, 1], [2]), [], []])]),
    "money appears": (Transfers, [("final", None, [-40, 20, Either(20, 40)])]),
    "an element is lost": (Types, [("set", SEVEN, 1), ("final", [SEVEN], [Either(1, 0)])]),
    "a removed element returns": (Types, [
        ("set", SEVEN, 1), ("remove", SEVEN, 1), ("final", [SEVEN], [Either(0, 1)])]),
    "a score is added twice": (Types, [
        ("sorted", ("sorted", 7), None, UNKNOWN), ("final", [("sorted", 7)], [Either(7, 14)])]),
}


def choose(value, twin):
    if isinstance(value, Either):
        return getattr(value, twin)
    return type(value)(choose(it, twin) for it in value) if type(value) in (list, tuple) else value


def history_of(workload, requests):
    history = History()
    for second, request in enumerate(requests):
        kind, argument, result, outcome, call = request + (OK, second)[len(request) - 3:]
        history.add(Op(kind, argument, result, call, call + 0.001, outcome, 0, workload.name))
    return history


def check():
    """Fails unless the checker accepts each right history, and rejects each wrong one."""
    promises = {checks.strict: STRICT, checks.ordered_while_healthy: ORDERED, checks.merged: MERGED}
    for promise, examples in promises.items():
        for name, (kind, requests) in examples.items():
            for twin in ["right", "wrong"]:
                found = list(promise([kind()], history_of(kind(), choose(requests, twin))))
                if bool(found) != (twin == "wrong"):
                    raise SystemExit(f"the checker misjudges the {twin} twin of `{name}`: {found}")
    refusals = history_of(Ids(), [("incr", None, None, REFUSED), ("read", None, [None])] * 100)
    if not any(checks.vacuous([Ids()], refusals)):
        raise SystemExit("the checker accepts a history in which every write was refused")
    print(f"histories: {sum(map(len, promises.values())) + 1} wrong ones made by hand are rejected")
