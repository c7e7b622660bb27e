"""Nodes as real processes of this machine: starts, kills, partitions and heals."""

import json
import os
import subprocess
import time
import urllib.request


def server_name(program):
    """Returns the name of a Redis or Valkey, as `tombolo export --for` takes it."""
    product, _, version = subprocess.check_output([program, "--version"], text=True).split()[:3]
    return f"{product}-{version.removeprefix('v=')}"


def processor_time(process):
    """Returns the seconds that all threads of a process have run, also those that have ended."""
    # Linux derives the id of this clock from the process id, as clock_getcpuclockid(3) does.
    return time.clock_gettime(~process.pid << 3 | 2)


def wait_for(holds, what, seconds=60):
    """Waits until `holds()` is true. Returns the time waited, in seconds."""
    start = time.monotonic()
    while not holds():
        if time.monotonic() - start > seconds:
            raise SystemExit(f"not within {seconds} s: {what}")
        time.sleep(0.02)
    return time.monotonic() - start


class Nodes:
    """The processes of one cluster. The first node has the three ports from `base` on, the next one
    those from `base + 10` on."""

    def __init__(self, binary, folder, base, count=3, flags=()):
        self.binary, self.folder = os.path.abspath(binary), folder
        self.flags = list(flags)
        self.ports = [base + 10 * node for node in range(count)]
        self.seeds = [f"127.0.0.1:{port + 2}" for port in self.ports]
        self.names = [f"n{node + 1}" for node in range(count)]
        self.processes = [None] * count
        self.alive = [False] * count

    def start(self, node, flags=(), environment=None):
        port = self.ports[node]
        addresses = [f"--{what}=127.0.0.1:{port + at}"
                     for at, what in enumerate(["resp", "http", "listen"])]
        log = open(os.path.join(self.folder, f"n{node + 1}.log"), "ab")
        self.processes[node] = subprocess.Popen(
            [self.binary, "serve", "--name", self.names[node], "--cluster-name", "soak",
             "--fault-injection", "--join", ",".join(self.seeds), *addresses, *self.flags, *flags],
            stdout=log, stderr=log, env=environment)

    def start_all(self):
        for node in range(len(self.ports)):
            self.start(node)
        wait_for(self.is_healthy, f"{len(self.ports)} nodes in one cluster")
        self.alive = [True] * len(self.ports)

    def kill(self, node):
        self.alive[node] = False
        self.processes[node].kill()
        self.processes[node].wait()

    def stop(self):
        """Ends all nodes and returns their exit codes."""
        for process in self.processes:
            if process:
                process.terminate()
        return [process.wait() for process in self.processes if process]

    def cut(self, one, other):
        self.http(one, f"/api/v1/fault-injection/cut?peer={self.names[other]}", "POST")
        self.http(other, f"/api/v1/fault-injection/cut?peer={self.names[one]}", "POST")

    def heal(self, node):
        """Heals the links that this node has cut. Cuts made by other nodes stay."""
        self.http(node, "/api/v1/fault-injection/heal", "POST")

    def http(self, node, path, method="GET"):
        address = f"http://127.0.0.1:{self.ports[node] + 1}{path}"
        request = urllib.request.Request(address, method=method)
        return urllib.request.urlopen(request, timeout=30).read()

    def status(self, node):
        return json.loads(self.http(node, "/api/v1/status"))

    def ready(self, node):
        try:
            return json.loads(self.http(node, "/ready"))["ready"]
        except OSError:
            return False

    def is_healthy(self):
        try:
            return all(self.status(node)["cluster_state"] == "healthy" for node in range(len(self.ports)))
        except OSError:
            return False
