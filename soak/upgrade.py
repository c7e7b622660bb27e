"""A rolling upgrade of daemons and a Rust program: forward, back, forward, the finish, and a restart
of all. Each step is made while another node is down, and a partition and a kill follow it.

Clients of all daemons record their histories in a strict, an ordered and an eventual table.
"""

import contextlib
import functools
import os
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading

from checker import checks, examples
from checker.cluster import RESET, SILENT, Cluster, spawn
from checker.history import OK, Client, History
from checker.nemesis import Nemesis
from checker.workloads import WORKLOADS, Appends, Ids, Queue, Transfers, Types
from histories import agree
from nodes import Nodes, wait_for

BASE = int(os.environ.get("PORTS", "8560"))
PROGRAM = "api"
MERGING = [Ids, Transfers, Appends, Queue, Types]
# The tables are named after their consistency.
TABLES = {"strict": (WORKLOADS + [Types], checks.strict), "ordered": (MERGING, checks.merged),
          "eventual": (MERGING, checks.merged)}


def require(holds, what):
    if not holds:
        raise SystemExit(f"violated: {what}")


class User(Client):
    """A client that logs in, and selects a table."""

    def __init__(self, history, cluster, node, table):
        super().__init__(history, node, cluster.ports[node], [["AUTH", "ada", "secret"], ["SELECT", table]])


class Load:
    """The clients of one table, one on each daemon, and their history."""

    def __init__(self, table, cluster, seed):
        kinds, self.promise = TABLES[table]
        self.table, self.workloads, self.history = table, [kind() for kind in kinds], History()
        self.clients = [User(self.history, cluster, node, table) for node in cluster.all]
        self.has_ended = threading.Event()
        self.violations = []
        self.threads = [spawn(self.work, it, random.Random(f"{seed} {table} {it.node}"))
                        for it in self.clients]

    def work(self, client, rng):
        try:
            while not self.has_ended.wait(0.3 * rng.random()):
                workload = rng.choice(self.workloads)
                if rng.random() < 0.2:
                    workload.read(client, workload.generation())
                workload.step(client, workload.generation(), rng)
                # A transfer may leave a WATCH, which would abort the next workload's transaction.
                if isinstance(workload, Transfers):
                    client.close()
        except Exception as error:
            self.violations.append(f"a client of n{client.node + 1} cannot go on: {error!r}")
        client.close()

    def end(self):
        self.has_ended.set()
        for thread in self.threads:
            thread.join()

    def check(self):
        """Reads all keys on all daemons, and yields the violations."""
        for workload in self.workloads:
            for generation in range(workload.generation() + 1):
                wait_for(lambda: agree([workload.read(it, generation, "final") for it in self.clients]),
                         f"all nodes hold the same in {self.table}, {workload.name}:{generation}")
        yield from self.violations
        yield from self.promise(self.workloads, self.history)
        yield from checks.unexpected(self.history)
        yield from checks.vacuous(self.workloads, self.history)


class Program:
    """The embedded node. It has no files, and every write has a key of its own."""

    def __init__(self, seeds):
        self.seeds, self.process = seeds, None
        self.acknowledged = {table: [] for table in ["typed", "ordered", "strict"]}

    def replace(self, binary):
        """Starts the program that was built with the daemon `binary`."""
        self.end()
        words = [pathlib.Path(binary).parent / "examples/embedded", "soak", *self.seeds]
        self.process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.reader = spawn(self.read, self.process.stdout)

    def read(self, output):
        for table, key in map(str.split, output):
            self.acknowledged[table].append(key)

    def end(self):
        process, self.process = self.process, None
        if process:
            process.stdin.close()
            require(process.wait(60) == 0, "the program stops cleanly")
            self.reader.join()
        numbers = self.acknowledged["typed"]
        require(len(set(numbers)) == len(numbers), "the program finds all its earlier records")


class Mixed(Cluster):
    """Daemons of which each has its own release."""

    def __init__(self, binary, folder, count):
        super().__init__(binary, folder, BASE, count, "strict")
        self.binaries = [binary] * count

    def environment(self, node):
        return os.environ

    def start(self, node):
        self.binary = self.binaries[node]
        super().start(node)

    def run(self, node, *words):
        """Runs the command line of a node's release against that node."""
        words = [self.binaries[node], *words, "--http", f"127.0.0.1:{self.ports[node] + 1}"]
        return subprocess.run(words, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def expect(self, node, result, *commands):
        """Repeats commands until the last one has this result."""
        with contextlib.closing(Client(History(), node, self.ports[node])) as client:
            def holds():
                op = client.ask("", 0, "", None, *commands)
                return op.outcome == OK and op.result == result
            wait_for(holds, f"n{node + 1} replies {result} to {commands!s:.200}")


class Upgrade:
    def __init__(self, old, new, count, seed):
        self.old, self.new, self.seed, self.rng = old, new, seed, random.Random(seed)
        self.folder = tempfile.mkdtemp(prefix="tombolo-upgrade-")
        self.cluster = Mixed(old, self.folder, count)
        self.nemesis = Nemesis(self.cluster, None, self.rng)
        self.program = Program(self.cluster.seeds)
        self.loads = []
        # Each step leaves a user and a function with its number.
        self.steps = 0

    def begin(self):
        cluster = self.cluster
        cluster.start_all()
        for table in TABLES:
            cluster.expect(0, "OK", ["TOMBOLO", "CREATE", table, "POLICY", "newest", "CONSISTENCY", table])
        cluster.expect(0, "OK", ["ACL", "SETUSER", "ada", "on", ">secret", "~*", "+@all", "-keys"])
        cluster.expect(0, "types", ["FUNCTION", "LOAD", "REPLACE", Types.LIBRARY])
        for node in cluster.all:
            cluster.expect(node, 0, ["AUTH", "ada", "secret"], ["FCALL", "elements", 1, "none", 0])
        self.loads = [Load(table, cluster, self.seed) for table in TABLES]
        self.program.replace(self.old)
        self.settle("the start")

    @contextlib.contextmanager
    def fault(self, name):
        """Repairs all faults of its block, and notes them in the histories."""
        starts = [load.history.now() for load in self.loads]
        yield
        self.nemesis.repair()
        self.settle(name)
        for load, start in zip(self.loads, starts):
            load.history.rounds.append((start, load.history.now(), name))

    def wait_for_writes(self, loads, nodes, when):
        for history, since, table in [(it.history, it.history.now(), it.table) for it in loads]:
            wait_for(lambda: all(history.served[node] > since for node in nodes),
                     f"writes to {table} {when}")

    def settle(self, after):
        """Waits until all nodes are healthy, and every client has got further writes through."""
        cluster = self.cluster
        goals = [(keys, len(keys) + 1) for keys in self.program.acknowledged.values()]
        self.wait_for_writes(self.loads, cluster.all, f"after {after}")
        wait_for(lambda: all(len(keys) >= goal for keys, goal in goals), "writes of the program")
        wait_for(cluster.is_healthy, f"a healthy cluster after {after}")
        for status in cluster.ask_all():
            refusals = [it["reason"] for it in status["refusals"]]
            require(not any("blocked for a minute" in it for it in refusals),
                    f"all frames are read: {refusals}")
            require(not status["strict"]["alarms"], f"no alarm: {status['strict']['alarms']}")

    def step(self, name, node, act):
        """Acts on a node while another one is down. Then causes a partition, and kills a daemon."""
        cluster, nemesis = self.cluster, self.nemesis
        down = nemesis.others(node)[0]
        with self.fault(f"{name} while n{down + 1} is down"):
            self.rng.choice([nemesis.stop, nemesis.kill])(down)
            act()
            running = nemesis.others(down)
            self.wait_for_writes(self.loads, running, f"after {name}")
            self.leave_marks(node if node in running else running[0])
        ones = self.rng.sample(cluster.all, len(cluster.all) // 2)
        others = [it for it in cluster.all if it not in ones]
        with self.fault(f"a partition of {[cluster.names[it] for it in ones]}"):
            nemesis.separate(ones, others, self.rng.choice([RESET, SILENT]))
            for one in ones:
                cluster.http(one, f"/api/v1/fault-injection/cut?peer={PROGRAM}", "POST")
            self.wait_for_writes(self.loads[:1], others, "in a majority")
            self.wait_for_writes(self.loads[1:], cluster.all, "on both sides of a partition")
            for one in ones:
                cluster.heal(one)
        victim = self.rng.choice([cluster.leader(), self.rng.choice(cluster.all)])
        with self.fault(f"a kill of n{victim + 1}"):
            nemesis.kill(victim)
            self.wait_for_writes(self.loads, nemesis.others(victim), "after a kill")

    def leave_marks(self, node):
        self.steps += 1
        name = f"step{self.steps}"
        self.cluster.expect(node, "OK", ["ACL", "SETUSER", name, "on", f">{name}", "+fcall"])
        text = f"redis.register_function('{name}', function() return {self.steps} end)"
        self.cluster.expect(node, name, ["FUNCTION", "LOAD", "REPLACE", f"#!lua name={name}\n{text}"])

    def restart(self, node, binary):
        if node == PROGRAM:
            return self.program.replace(binary)
        self.cluster.end([node], signal.SIGTERM)
        self.cluster.binaries[node] = binary
        self.cluster.start(node)

    def roll(self, nodes, binary):
        for node in nodes:
            name = f"{PROGRAM if node == PROGRAM else self.cluster.names[node]} gets {binary}"
            self.step(name, node, functools.partial(self.restart, node, binary))

    def check(self, after, version):
        """Checks protocol version, users, functions and the program's writes on every daemon."""
        cluster = self.cluster
        for node in cluster.all:
            wait_for(lambda: cluster.status(node)["protocol_version"] == version,
                     f"n{node + 1} at protocol version {version}")
            for step in range(1, self.steps + 1):
                cluster.expect(node, step, ["AUTH", *[f"step{step}"] * 2], ["FCALL", f"step{step}", 0])
            for table in ["ordered", "strict"]:
                keys = list(self.program.acknowledged[table])
                cluster.expect(node, len(keys), ["SELECT", table], ["EXISTS", *keys])
        counts = ", ".join(f"{len(it.history.ops)} in {it.table}" for it in self.loads)
        print(f"{after}: {self.loads[0].history.now():.0f} s, protocol version {version}, "
              f"requests: {counts}", flush=True)

    def cannot_finish(self, node, because):
        result = self.cluster.run(node, "upgrade", "finish")
        require(result.returncode != 0 and because in result.stdout, f"refused: {result.stdout}")

    def check_old_node_blocks_finish(self, last):
        """The daemon `last` has the old release. It must block `upgrade finish` even after it has
        ended and all other nodes have restarted."""
        name, others = self.cluster.names[last], self.nemesis.others(last)
        self.cannot_finish(others[0], name)
        for end in [self.nemesis.stop, self.nemesis.kill]:
            with self.fault(f"restarts while {name} is away"):
                end(last)
                for node in [PROGRAM, *others]:
                    self.restart(node, self.new)
                    self.wait_for_writes(self.loads, others, f"while {name} is away")
                for node in others:
                    self.cannot_finish(node, name)

    def finish(self, node):
        # The node that is down has announced support for the new version, and switches on return.
        result = self.cluster.run(node, "upgrade", "finish")
        require(result.returncode == 0, f"the upgrade can be finished: {result.stdout}")

    def refuse_old(self, node):
        cluster = self.cluster
        data = pathlib.Path(cluster.path(node, "data"))

        def files():
            return {it: it.read_bytes() for it in data.rglob("*") if it.is_file()}

        def refusals():
            reasons = [it["reason"] for it in cluster.status(node - 1)["refusals"]]
            return [it for it in reasons if "protocol versions differ" in it]
        self.nemesis.stop(node)
        before = files()
        cluster.binary = self.old
        Nodes.start(cluster, node, ["--data-dir", data])
        require(cluster.processes[node].wait(30) != 0, "the old release refuses the files")
        printed = pathlib.Path(cluster.path(node, "log")).read_text().splitlines()[-1]
        require("start that release" in printed and files() == before, f"it changes no file: {printed}")
        Nodes.start(cluster, node)
        wait_for(refusals, "the cluster refuses the old release without files")
        require(not cluster.ready(node), "the refused node serves nobody")
        cluster.kill(node)

    def play(self):
        cluster = self.cluster
        self.begin()
        version = cluster.status(0)["protocol_version"]
        nodes = [PROGRAM, *cluster.all]
        for name, binary in [("forward", self.new), ("back", self.old)]:
            self.roll(self.rng.sample(nodes, len(nodes)), binary)
            self.check(f"rolled {name}", version)
        self.roll(nodes[:-1], self.new)
        self.check_old_node_blocks_finish(nodes[-1])
        self.roll(nodes[-1:], self.new)
        self.check("rolled forward again", version)
        self.step("the finish", 0, functools.partial(self.finish, 0))
        with self.fault("a return of the old release"):
            self.refuse_old(nodes[-1])
        self.check("finished", version + 1)
        for load in self.loads:
            load.end()
        self.program.end()
        cluster.end(cluster.all, signal.SIGTERM)
        cluster.start_all()
        self.check("restarted all", version + 1)
        violations = [f"{load.table}: {it}" for load in self.loads for it in load.check()]
        wait_for(lambda: cluster.run(0, "verify").returncode == 0, "all copies are equal")
        for node in cluster.all:
            with open(cluster.path(node, "log"), errors="replace") as log:
                violations += [f"n{node + 1}: {line}" for line in log if "panicked" in line]
        violations += cluster.violations
        require(not violations, "\n".join(f"{it:.400}" for it in violations[:20]))

    def run(self):
        print(f"{len(self.cluster.all)} daemons, seed {self.seed}. If a check fails, the histories",
              f"and the logs stay in {self.folder}", flush=True)
        try:
            self.play()
        finally:
            for load in self.loads:
                load.end()
                load.history.save(f"{self.folder}/{load.table}.history")
            if self.program.process:
                self.program.process.kill()
            self.cluster.end(self.cluster.all)
            self.cluster.stop()
        print("no violation", flush=True)
        shutil.rmtree(self.folder)


def main():
    old, new = (os.path.abspath(f"{folder}/tombolo") for folder in sys.argv[1:])
    checks.build()
    examples.check()
    for count in os.environ.get("NODES", "3 5").split():
        Upgrade(old, new, int(count), int(os.environ.get("SEED", random.randrange(100_000)))).run()


if __name__ == "__main__":
    main()
