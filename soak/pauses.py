"""The longest PING of a node while it works on an entire table, beside that of an idle Redis server.

The second column shows the delays that the machine itself causes for both servers.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

from clients import Connection

BASE = int(os.environ.get("PORTS", "8460"))
REDIS = BASE + 9
# Time by which a PING may be slower than on Redis, in seconds.
ALLOWED = 0.020


def port(node, what):
    return BASE + 3 * node + ["resp", "http", "listen"].index(what)


def ask(number, *words):
    """Sends one command on a new connection, and returns its reply."""
    with Connection(number) as client:
        return client.call(*words)


def fill(keys, *options, write=("SET",)):
    """Writes the given number of keys, or fields, to the first node."""
    with Connection(port(0, "resp")) as client:
        for start in range(0, keys, 1000):
            some = range(start, min(start + 1000, keys))
            client.send([(*write, f"key:{n}", "value", *options) for n in some])
            for _ in some:
                client.read()


class Pings(threading.Thread):
    """Sends a PING every 5 ms and records the highest latency."""

    def __init__(self, number):
        super().__init__(daemon=True)
        self.client, self.worst, self.ended = Connection(number), 0.0, False

    def run(self):
        while not self.ended:
            begun = time.monotonic()
            self.client.call("PING")
            self.worst = max(self.worst, time.monotonic() - begun)
            time.sleep(0.005)

    def end(self):
        self.ended = True
        self.join()
        return self.worst


class Cluster:
    """Three nodes, and a Redis server beside them."""

    def __init__(self, binary, folder):
        self.binary, self.folder, self.nodes = os.path.abspath(binary), folder, {}
        self.redis = subprocess.Popen(
            ["redis-server", "--port", str(REDIS), "--save", "", "--dir", folder],
            stdout=subprocess.DEVNULL)

    def start(self, node):
        seeds = ",".join(f"127.0.0.1:{port(other, 'listen')}" for other in range(3))
        bound = ["taskset", "-c", os.environ["CPU"]] if "CPU" in os.environ else []
        addresses = [f"--{what}=127.0.0.1:{port(node, what)}" for what in ["resp", "http", "listen"]]
        log = open(os.path.join(self.folder, f"n{node}.log"), "ab")
        self.nodes[node] = subprocess.Popen(
            bound + [self.binary, "serve", "--name", f"n{node}", "--cluster-name", "pauses",
                     "--join", seeds] + addresses, stdout=log, stderr=log)

    def wait(self, node):
        while True:
            try:
                urllib.request.urlopen(f"http://127.0.0.1:{port(node, 'http')}/ready", timeout=5)
                return
            except OSError:
                time.sleep(0.1)

    def stop(self, node):
        self.nodes[node].kill()
        self.nodes.pop(node).wait()

    def end(self):
        for process in [*self.nodes.values(), self.redis]:
            process.kill()
            process.wait()

    def lost_links(self):
        """Returns the log messages about peers that became unresponsive."""
        logs = [os.path.join(self.folder, f"n{node}.log") for node in range(3)]
        lines = [line for log in logs for line in open(log, errors="replace")]
        return [line.strip() for line in lines if "no reply for" in line]


def until_empty():
    """Waits until no key and no tombstone is left on the first node."""
    url = f"http://127.0.0.1:{port(0, 'http')}/metrics"
    names = ("tombolo_table_tombstones", "tombolo_table_records")
    while True:
        lines = urllib.request.urlopen(url, timeout=60).read().decode().splitlines()
        counts = [line.rsplit(" ", 1)[1] for line in lines if line.startswith(names)]
        if counts and all(float(count) == 0 for count in counts):
            return
        time.sleep(0.2)


def measure(what, work):
    """Runs `work` and prints the longest PING meanwhile. Returns true if within the limit."""
    ours, theirs, begun = Pings(port(0, "resp")), Pings(REDIS), time.monotonic()
    ours.start()
    theirs.start()
    work()
    took, ours, theirs = time.monotonic() - begun, ours.end(), theirs.end()
    print(f"{what:<40}{ours * 1e3:>9.1f} ms{theirs * 1e3:>9.1f} ms{took:>9.1f} s", flush=True)
    return ours <= theirs + ALLOWED


def events(cluster, keys):
    yield measure("nothing happens", lambda: time.sleep(3))

    at = int((time.time() + 5 + keys / 20_000) * 1000)
    fill(keys, "PXAT", at)
    time.sleep(max(0, at / 1000 - time.time()))
    yield measure("all keys expire at one moment", until_empty)

    fill(keys // 3, write=("HSET", "hash"))
    for what, words in [
        ("COPY of a hash, a third as large", "COPY hash copy"),
        ("RENAME of such a hash", "RENAME copy renamed"),
        ("SET in its place", "SET renamed text PX 1"),
        ("COPY again", "COPY hash copy"),
        ("DEL of it", "DEL copy"),
    ]:
        yield measure(what, lambda: ask(port(0, "resp"), *words.split()))

    ask(port(0, "resp"), "PEXPIRE", "hash", 500)
    yield measure("such a hash expires", until_empty)

    fill(keys)
    url = f"http://127.0.0.1:{port(0, 'http')}/api/v1/backup"
    yield measure("a backup", lambda: urllib.request.urlopen(url, timeout=600).read())

    cluster.stop(2)
    time.sleep(5)
    yield measure("FLUSHDB while a node is away", lambda: ask(port(0, "resp"), "FLUSHDB"))

    def comes_back():
        cluster.start(2)
        cluster.wait(2)
        until_empty()

    yield measure("the node returns, tombstones go", comes_back)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--keys", type=int, required=True)
    parser.add_argument("--binary", required=True)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(options.binary, folder)
        try:
            for node in range(3):
                cluster.start(node)
            for node in range(3):
                cluster.wait(node)
            print(f"{options.keys} keys, the longest PING:{'Tombolo':>22}{'Redis':>12}{'took':>11}")
            passed = list(events(cluster, options.keys))
            lost = cluster.lost_links()
        finally:
            cluster.end()
    print("\n".join(lost))
    sys.exit(0 if all(passed) and not lost else 1)


main()
