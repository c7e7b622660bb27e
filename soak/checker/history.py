"""The history of all requests and replies, and the clients that record it."""

import collections
import dataclasses
import math
import time

import redis

from clients import Connection, ErrorReply

OK, REFUSED, UNKNOWN = "ok", "refused", "unknown"
# The outcome that each error stands for. Any other error is a violation.
ERRORS = {"TRYAGAIN": REFUSED, "LOADING": REFUSED, "EXECABORT": REFUSED,
          "UNCERTAIN": UNKNOWN, "NOACK": UNKNOWN}
# Seconds after which a client times out. That is longer than the nodes' own timeout.
TIMEOUT = 3


@dataclasses.dataclass(eq=False)
class Op:
    """One request. Only requests of the kinds `read` and `final` never write. Times are in seconds.
    A request with an unknown outcome may take effect at any time after its call."""
    kind: str
    argument: object
    result: object
    call: float
    end: float
    outcome: str = OK
    node: int = 0
    # The workload's name, and the number of its set of keys.
    workload: str = ""
    generation: int = 0

    def is_read(self):
        return self.kind in ("read", "final")

    def deadline(self):
        """Returns the time by which the request has taken effect, if it has at all."""
        return self.end if self.outcome == OK else math.inf

    def __str__(self):
        return (f"{self.call:.4f} to {self.end:.4f} s, n{self.node + 1}, {self.workload}:"
                f"{self.generation} {self.kind} {self.argument}: {self.outcome} {self.result}")


class History:
    """The requests of all clients, and the faults."""

    def __init__(self):
        self.began = time.monotonic()
        self.ops = []
        # The start, the end and the name of each round of faults.
        self.rounds = []
        # For each node, the time of the latest call of a write that it has acknowledged.
        self.served = collections.defaultdict(float)

    def now(self):
        return time.monotonic() - self.began

    def add(self, op):
        self.ops.append(op)
        if op.outcome == OK and not op.is_read():
            self.served[op.node] = max(self.served[op.node], op.call)

    def jumps(self):
        """Returns the start and the end of each round that has changed a clock."""
        return [(start, end) for start, end, name in self.rounds if "clock" in name]

    def longest_gaps(self):
        """Returns for each fault the longest time in which no write was acknowledged."""
        writes = sorted(op.end for op in self.ops if op.outcome == OK and not op.is_read())
        gaps = {}
        for start, end, name in self.rounds:
            times = [start] + [at for at in writes if start < at < end] + [end]
            gaps[name] = max(gaps.get(name, 0), *(b - a for a, b in zip(times, times[1:])))
        return gaps

    def save(self, path):
        events = [(op.call, str(op)) for op in self.ops]
        events += [(start, f"{start:.4f} to {end:.4f} s, FAULT {name}")
                   for start, end, name in self.rounds]
        with open(path, "w") as file:
            file.writelines(line + "\n" for _, line in sorted(events))


class Client:
    """A connection to one node, which begins with the commands of `greeting`. It never repeats a
    request. Workloads store only numbers."""

    def __init__(self, history, node, port, greeting=()):
        self.history, self.node, self.port, self.greeting = history, node, port, greeting
        self.connection = None

    def ask(self, workload, generation, kind, argument, *commands):
        """Sends the commands at once, and records the reply to the last one."""
        op = Op(kind, argument, None, self.history.now(), 0, REFUSED, self.node, workload, generation)
        try:
            if not self.connection:
                self.connection = Connection(self.port, TIMEOUT)
                for command in self.greeting:
                    decoded(self.connection.call(*command))
            op.outcome = UNKNOWN
            self.connection.send(commands)
            op.result = [decoded(self.connection.read()) for _ in commands][-1]
            op.outcome = OK
        except ErrorReply as error:
            op.result = str(error)
            op.outcome = ERRORS.get(op.result.split()[0], "unexpected")
        except (OSError, redis.RedisError) as error:
            op.result = type(error).__name__
        op.end = self.history.now()
        self.history.add(op)
        if op.outcome != OK:
            self.close()
            time.sleep(0.05)
        return op

    def close(self):
        if self.connection:
            self.connection.close()
        self.connection = None


def decoded(reply):
    """Converts the strings in a reply to words or numbers. Raises the first error in the reply."""
    if isinstance(reply, ErrorReply):
        raise reply
    if isinstance(reply, list):
        return [decoded(element) for element in reply]
    if isinstance(reply, bytes):
        return reply.decode() if reply[:1].isalpha() else int(reply)
    return reply
