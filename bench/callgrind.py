"""Counts what a server does for one request, with valgrind's tool callgrind.

Rates drift with the load of the machine, so they cannot show that a command has become 5 % slower.
Counts can. `Callgrind` controls a server that runs under callgrind, and returns a `Profile` of
some requests.

A profile of the entire process includes timers and garbage collection, whose share depends on how
long the requests took. `Profile.connection` therefore finds the function that serves the client:
the innermost function that both reads from a socket and writes to one for every pipeline. It is
found by its calls into the C library, so Tombolo's functions may be renamed or inlined.

The format of profiles: https://valgrind.org/docs/manual/cl-format.html
"""

import collections
import os
import re
import subprocess
import sys

# The caches are fixed, so that the figures do not depend on the processor. Names stay mangled,
# because the instances of a generic function would otherwise share one name.
COMMAND = ["valgrind", "--tool=callgrind", "--callgrind-out-file=profile", "--instr-atstart=no",
           "--demangle=no", "--collect-bus=yes", "--cache-sim=yes", "--I1=32768,8,64",
           "--D1=32768,8,64", "--LL=1048576,16,64"]
# Without `read`, with which background tasks read files.
RECEIVE = re.compile(r"(__libc_)?(recv|recvfrom|recvmsg)(@.*)?$")
SEND = re.compile(r"(__libc_)?(send|sendto|sendmsg|write|writev)(@.*)?$")
# The C library's allocator, and the crate dlmalloc, which manages the memory of records.
ALLOCATE = re.compile(r"(malloc|calloc|realloc|posix_memalign)(@.*)?$"
                      r"|.*8dlmalloc.*\d(malloc|calloc|realloc|memalign)(17h|$)")

# Misses are those of the level 1 instruction cache.
Counts = collections.namedtuple("Counts", "instructions misses atomics allocations")


def with_slow_clock():
    """Returns `COMMAND` for a server whose clocks are slowed down as much as callgrind slows down
    its code. `slow_clock.c` explains why."""
    bench = os.path.dirname(os.path.abspath(__file__))
    library = os.path.join(os.path.dirname(bench), "target", "bench", "slow_clock.so")
    os.makedirs(os.path.dirname(library), exist_ok=True)
    source = os.path.join(bench, "slow_clock.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
    return ["env", f"LD_PRELOAD={library}", *COMMAND]


class Callgrind:
    """Controls the process `pid`, which was started with `COMMAND` in `folder`."""

    def __init__(self, pid, folder):
        self.pid = pid
        self.folder = folder
        self.dumps = 0

    def order(self, *words):
        vgdb = ["vgdb", f"--pid={self.pid}", "--max-invoke-ms=10", *words]
        subprocess.run(vgdb, capture_output=True, check=True, timeout=120)

    def instrument(self):
        """Starts the simulation. Until then the server runs about ten times as fast."""
        self.order("instrumentation", "on")

    def profile(self, action):
        """Returns the profile of all that the server does while `action` runs."""
        self.order("zero")
        action()
        self.order("dump")
        self.dumps += 1
        return Profile(os.path.join(self.folder, f"profile.{self.dumps}"))


class Profile:
    """A call graph with costs. A cost maps callgrind's events, such as `Ir`, to their counts."""

    def __init__(self, path):
        self.path = path
        # The cost of each function without its callees.
        self.own = collections.defaultdict(collections.Counter)
        # `callers[callee][caller]` is the entire cost of those calls, and their number as "calls".
        self.callers = collections.defaultdict(lambda: collections.defaultdict(collections.Counter))
        with open(path) as lines:
            self.parse(lines)

    def parse(self, lines):
        names = {}
        events = []
        function = callee = calls = None
        for line in lines:
            if line[0] in "0123456789+-*":
                cost = self.own[function] if calls is None else self.callers[callee][function]
                for event, count in zip(events, line.split()[1:]):
                    cost[event] += int(count)
                cost["calls"] += calls or 0
                calls = None
            elif line.startswith("calls="):
                calls = int(line[6:].split()[0])
            elif line.startswith(("fn=", "cfn=")):
                # Only the first mention has the name. A suffix such as '2 is a depth of recursion.
                number, _, name = line.rstrip().partition("=")[2].partition(" ")
                name = names.setdefault(number, re.sub(r"'\d+$", "", name))
                if line[0] == "c":
                    callee = name
                else:
                    function = name
            elif line.startswith("events:"):
                events = line.split()[1:]

    def inclusive(self, function):
        """Returns the cost of a function together with its callees."""
        costs = (cost for caller, cost in self.callers[function].items() if caller != function)
        return sum(costs, collections.Counter())

    def ancestors(self, pattern, min_calls):
        """Returns the functions that reach a match of `pattern` at least `min_calls` times."""
        found = set()
        pending = [name for name in self.callers if pattern.match(name)]
        while pending:
            for caller, cost in self.callers[pending.pop()].items():
                if cost["calls"] >= min_calls and caller not in found:
                    found.add(caller)
                    pending.append(caller)
        return found

    def connection(self, pipelines):
        """Returns the name of the function that has served a client's `pipelines` pipelines."""
        min_calls = pipelines // 2
        both = self.ancestors(RECEIVE, min_calls) & self.ancestors(SEND, min_calls)
        # The thread's main loop was entered before the simulation began, and has no caller.
        both = [name for name in both if self.callers[name]]
        if not both:
            sys.exit("no function of the profile both reads and writes a socket; "
                     "does the program have symbols?")
        return min(both, key=lambda name: self.inclusive(name)["Ir"])

    def shares(self, root, event):
        """Estimates which part of each function's `event` arises below `root`.

        A profile has only direct callers. If `root` makes 30 of the 40 calls of `grow`, then three
        quarters of the calls from `grow` to `malloc` count for `root`.

        Calls can form cycles, as between Rust and Lua. So the estimate is repeated until it no
        longer changes.
        """
        found = dict.fromkeys(self.own, 0.0) | {root: 1.0}
        change = 1.0
        while change > 1e-4:
            change = 0.0
            for function, callers in self.callers.items():
                total = sum(cost[event] for cost in callers.values())
                if function != root and total:
                    below = sum(found.get(it, 0) * cost[event] for it, cost in callers.items())
                    change = max(change, below / total - found.get(function, 0))
                    found[function] = below / total
        return found

    def counts(self, requests, root=None):
        """Returns the counts for one request: below `root`, or else in the entire process."""
        cost = self.inclusive(root) if root else sum(self.own.values(), collections.Counter())
        shares = self.shares(root, "calls") if root else dict.fromkeys(self.own, 1)
        allocations = sum(edge["calls"] * shares.get(caller, 0)
                          for callee, edges in self.callers.items() if ALLOCATE.match(callee)
                          for caller, edge in edges.items() if not ALLOCATE.match(caller))
        return Counts(round(cost["Ir"] / requests), round(cost["I1mr"] / requests),
                      round(cost["Ge"] / requests, 1), round(allocations / requests, 1))
