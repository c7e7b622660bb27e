"""A rolling upgrade of three daemons and a Rust program: forward, back, forward, the finish, and a
restart of all.

Every write has a key of its own. After each pass, every node must have all acknowledged ones.
"""

import itertools
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import threading
import time

from nodes import Nodes, wait_for
from soak import Client

BASE = int(os.environ.get("PORTS", "8560"))
ALL = range(3)
PROGRAM = "api"
# The tables are named after their consistency.
TABLES = [b"ordered", b"strict"]


def require(holds, what):
    if not holds:
        raise SystemExit(f"violated: {what}")


class Writer(threading.Thread):
    """Writes to one table through one node, whenever that takes writes."""

    def __init__(self, port, table):
        super().__init__(daemon=True)
        self.port, self.table, self.acknowledged, self.ended = port, table, [], False
        self.start()

    def run(self):
        keys = (b"%d:%d" % (self.port, number) for number in itertools.count())
        while not self.ended:
            try:
                client = Client(self.port)
                reply = client(b"SELECT", self.table)
                while reply == b"+OK" and not self.ended:
                    key = next(keys)
                    reply = client(b"SET", key, key)
                    if reply == b"+OK":
                        self.acknowledged.append(key)
                    time.sleep(0.01)
            except OSError:
                pass
            time.sleep(0.05)


class Program:
    """The embedded node. It has no files, and leads the ordered table because of its name."""

    def __init__(self, seeds):
        self.seeds, self.process = seeds, None
        self.acknowledged = {table: [] for table in [b"typed", *TABLES]}

    def replace(self, binary):
        """Starts the program that was built with the daemon `binary`."""
        self.end()
        words = [pathlib.Path(binary).parent / "examples/embedded", "soak", *self.seeds]
        self.process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.reader = threading.Thread(target=self.read, args=[self.process.stdout], daemon=True)
        self.reader.start()

    def read(self, output):
        for table, key in map(bytes.split, output):
            self.acknowledged[table].append(key)

    def end(self):
        process, self.process = self.process, None
        if process:
            process.stdin.close()
            require(process.wait(60) == 0, "the program stops cleanly")
            self.reader.join()
        numbers = self.acknowledged[b"typed"]
        require(len(set(numbers)) == len(numbers), "the program finds all its earlier records")


class Cluster(Nodes):
    def __init__(self, binary, folder):
        super().__init__(binary, folder, BASE, flags=["--expect", "3"])
        self.writers = []
        self.program = Program(self.seeds)

    def written(self):
        """Returns each table with the acknowledged keys of one of its writers."""
        of_program = [(table, self.program.acknowledged[table]) for table in TABLES]
        return [(writer.table, writer.acknowledged) for writer in self.writers] + of_program

    def data(self, node):
        return pathlib.Path(self.folder, f"n{node + 1}")

    def start(self, node):
        super().start(node, ["--data-dir", self.data(node)])

    def end(self, node):
        self.processes[node].terminate()
        require(self.processes[node].wait() == 0, f"n{node + 1} stops cleanly")

    def run(self, node, *words):
        """Runs the command line of the latest program against a node."""
        words = [self.binary, *words, "--http", f"127.0.0.1:{self.ports[node] + 1}"]
        return subprocess.run(words, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def settle(self):
        """Waits until all nodes are well, and every writer has got further writes through."""
        wait_for(lambda: all(self.ready(node) for node in ALL) and self.whole(), "a whole cluster")
        goals = [(keys, len(keys) + 20) for _, keys in self.written()]
        wait_for(lambda: all(len(keys) >= goal for keys, goal in goals), "new writes")
        for node in ALL:
            refusals = [it["reason"] for it in self.status(node)["refusals"]]
            require(not any("cut off" in it for it in refusals), f"all frames are read: {refusals}")

    def replace(self, node, binary):
        self.binary = binary
        if node == PROGRAM:
            self.program.replace(binary)
        else:
            self.end(node)
            self.start(node)
        self.settle()

    def check(self, after, level):
        """Checks the level and the acknowledged writes on every node."""
        written = [(table, list(keys)) for table, keys in self.written()]
        for node in ALL:
            require(self.status(node)["level"] == level, f"n{node + 1} is at level {level}")
            client = Client(self.ports[node])
            for table, keys in written:
                client(b"SELECT", table)
                for first in range(0, len(keys), 500):
                    some = keys[first:first + 500]
                    wait_for(lambda: client(b"EXISTS", *some) == b":%d" % len(some),
                             f"n{node + 1} has the acknowledged writes of {table} {after}", 20)
        counts = {it.decode(): sum(len(keys) for of, keys in written if of == it) for it in TABLES}
        print(f"{after}: level {level}, no write is lost of {counts}", flush=True)

    def cannot_finish(self, because):
        answer = self.run(0, "upgrade", "finish")
        require(answer.returncode != 0 and because in answer.stdout, f"refused: {answer.stdout}")
        print(answer.stdout, end="")


def roll(cluster, old, new):
    """Rolls forward, back and forward, and finishes. Returns the new level."""
    level = cluster.status(0)["level"]
    passes = [("forward", new, (PROGRAM, 0, 1, 2)), ("back", old, (1, 0, PROGRAM, 2))]
    for name, binary, order in passes:
        for node in order:
            cluster.replace(node, binary)
        cluster.check(f"rolled {name}", level)
    cluster.replace(1, new)
    cluster.replace(0, new)
    print(cluster.run(2, "status").stdout.split("\nLINK")[0])
    cluster.cannot_finish("n3 has release")
    cluster.kill(2)
    wait_for(lambda: "n3" in cluster.status(0)["unavailable"], "n3 is missed")
    cluster.cannot_finish("n3 has release")
    cluster.start(2)
    cluster.settle()
    cluster.cannot_finish("api has release")
    cluster.replace(PROGRAM, new)
    cluster.check("rolled forward again", level)

    # A member that has announced the new version may be away. It learns the level on its return.
    cluster.end(2)
    answer = cluster.run(0, "upgrade", "finish")
    require(answer.returncode == 0, f"the upgrade can be finished: {answer.stdout}")
    cluster.start(2)
    cluster.settle()
    cluster.replace(PROGRAM, new)
    cluster.check("finished", level + 1)
    return level + 1


def restart_all(cluster, level):
    for writer in cluster.writers:
        writer.ended = True
        writer.join()
    cluster.program.end()
    require(cluster.stop() == [0, 0, 0], "all nodes stop cleanly")
    cluster.start_all()
    cluster.check("restarted all", level)
    answer = cluster.run(0, "verify")
    require(answer.returncode == 0, f"all copies are equal: {answer.stdout}")


def refuse_old(cluster, old, new):
    cluster.end(2)
    cluster.binary = old

    def files():
        return {it: it.read_bytes() for it in cluster.data(2).rglob("*") if it.is_file()}
    before = files()
    cluster.start(2)
    require(cluster.processes[2].wait(30) != 0, "the old release refuses the files")
    said = pathlib.Path(cluster.folder, "n3.log").read_text().splitlines()[-1]
    require("start that release" in said and files() == before, f"it changes no file: {said}")
    print(said)

    def refusals():
        reasons = [it["reason"] for it in cluster.status(0)["refusals"]]
        return [it for it in reasons if "protocol versions differ" in it]
    Nodes.start(cluster, 2)
    wait_for(refusals, "the cluster refuses the old release without files")
    require(not cluster.ready(2), "the refused node serves nobody")
    print(refusals()[0])
    cluster.kill(2)
    cluster.binary = new
    cluster.start(2)
    wait_for(cluster.whole, "n3 is back with the new release")


def main():
    old, new = (os.path.abspath(f"{folder}/tombolo") for folder in sys.argv[1:])
    folder = tempfile.mkdtemp(prefix="tombolo-upgrade-")
    print(f"the logs stay in {folder} if a check fails", flush=True)
    cluster = Cluster(old, folder)
    try:
        cluster.start_all()
        for table in map(bytes.decode, TABLES):
            answer = cluster.run(0, "create", table, "--consistency", table)
            require(answer.returncode == 0, f"the table is created: {answer.stdout}")
        cluster.writers = [Writer(port, table) for port in cluster.ports for table in TABLES]
        cluster.program.replace(old)
        cluster.settle()
        level = roll(cluster, old, new)
        restart_all(cluster, level)
        refuse_old(cluster, old, new)
        cluster.check("refused the old release", level)
    finally:
        cluster.stop()
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
