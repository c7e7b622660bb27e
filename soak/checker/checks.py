"""Checks a recorded history against a consistency guarantee. Each function yields violations."""

import collections
import pathlib
import subprocess

from .history import OK, REFUSED, UNKNOWN
from .workloads import Transaction

ROOT = pathlib.Path(__file__).resolve().parents[2]
TARGET = ROOT / "target/linearizable"
# Number of successes that each kind of request needs.
ENOUGH = 5


def build():
    """Builds the program that calls porcupine-rs."""
    manifest = ROOT / "soak/checker/linearizable/Cargo.toml"
    subprocess.run(["cargo", "build", "--quiet", "--locked", "--manifest-path", manifest,
                    "--target-dir", TARGET], check=True)


def strict(workloads, history):
    """All requests are linearizable."""
    return linearizable(workloads, history, lambda op, ops: True)


def ordered_while_healthy(workloads, history):
    """The writes of an ordered table in a healthy cluster are linearizable. Its reads are local."""
    return linearizable(workloads, history, lambda op, ops: not op.is_read() or op is ops[-1])


def merged(workloads, history):
    """An ordered table keeps the increments and the elements of both sides of a partition."""
    for workload, ops in generations(workloads, history):
        for violation in workload.check_merged(ops):
            yield f"in {workload.name}: {violation}"


def unexpected(history):
    return (f"unexpected error: {op}" for op in history.ops
            if op.outcome not in (OK, REFUSED, UNKNOWN))


def vacuous(workloads, history):
    """Yields the kinds of request that have succeeded too seldom."""
    for workload in workloads:
        counts = collections.Counter(op.kind for op in history.ops
                                     if op.workload == workload.name and workload.has_succeeded(op))
        for kind in workload.needs:
            if counts[kind] < ENOUGH:
                yield f"{workload.name}: the run proves nothing: {kind} succeeded {counts[kind]} times"


def generations(workloads, history):
    by_name = {workload.name: workload for workload in workloads}
    groups = collections.defaultdict(list)
    for op in history.ops:
        groups[op.workload, op.generation].append(op)
    return [(by_name[name], ops) for (name, _), ops in groups.items()]


def linearizable(workloads, history, counts):
    for workload, ops in generations(workloads, history):
        found = list(workload.check(ops, history.jumps()))
        violations = [it for it in found if not isinstance(it, Transaction)]
        for violation in violations or search([it for it in found if counts(it.op, ops)]):
            yield f"in {workload.name}: {violation}"


def search(transactions):
    if not transactions:
        return
    answer = subprocess.run([TARGET / "debug/linearizable"], input="".join(map(line, transactions)),
                            stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
    if answer == "undecided":
        yield f"porcupine has given up on generation {transactions[0].op.generation}"
    elif answer:
        yield f"not linearizable, probably at {transactions[int(answer)].op}"


def line(transaction):
    times = [int(1e6 * min(at, 1e9)) for at in (transaction.op.call, transaction.op.deadline())]
    steps = [":".join("" if it is None else str(it) for it in step) for step in transaction.steps]
    return " ".join([*map(str, times), *steps]) + "\n"
