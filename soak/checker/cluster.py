"""Nodes whose links pass through proxies, whose clocks can be set, and whose disks can be lost."""

import contextlib
import glob
import os
import re
import signal
import socket
import threading
import time
import urllib.error

from nodes import Nodes, wait_for

# A cut either delays the bytes until it heals, as lost packets do, or closes the connections.
SILENT, RESET = "silent", "reset"


def spawn(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Proxy:
    """The address of one running node, as the other nodes know it."""

    def __init__(self, node, port, target, cuts):
        self.node, self.target, self.cuts = node, target, cuts
        self.listener = socket.create_server(("127.0.0.1", port))
        self.thread = spawn(self.accept)

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.thread.join()
        self.listener.close()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                spawn(self.serve, self.listener.accept()[0])

    def serve(self, outer):
        with contextlib.suppress(OSError), outer:
            # The first message names the cluster, and then the node that dials (docs/internals/protocol.md).
            name = re.search(rb"\x04soak(?:\x02[a-z](\d))?", outer.recv(4096, socket.MSG_PEEK))
            if not name:
                return
            # A Rust program has no number, and no cut concerns it.
            dialer = name[1] and int(name[1]) - 1
            with socket.create_connection(("127.0.0.1", self.target)) as inner:
                answers = spawn(self.forward, inner, outer, (self.node, dialer))
                self.forward(outer, inner, (dialer, self.node))
                answers.join()

    def forward(self, source, sink, way):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (data := source.recv(1 << 16)) and self.passes(way):
                sink.sendall(data)
        # The end of a connection does not cross a silent cut either.
        self.passes(way)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def passes(self, way):
        """Waits until a silent cut has healed. Returns false if the connection is to be closed."""
        while self.cuts.get(way) == SILENT:
            time.sleep(0.01)
        return self.cuts.get(way) != RESET


class Cluster(Nodes):
    """The proxy of a node has the port after the node's own three."""

    def __init__(self, binary, folder, base, count, consistency):
        super().__init__(binary, folder, base, count,
                         ["--consistency", consistency, "--ack-timeout", "1s"])
        self.is_strict = consistency == "strict"
        self.all = range(count)
        self.seeds = [f"127.0.0.1:{port + 3}" for port in self.ports]
        # The kind of cut, by sender and receiver.
        self.cuts = {}
        # The proxy of each node that runs.
        self.proxies = {}
        # Nodes that have exited unexpectedly, or with an error.
        self.violations = []
        for node in self.all:
            self.set_clock(node, 0)

    def path(self, node, ending):
        return os.path.join(self.folder, f"n{node + 1}.{ending}")

    def environment(self, node):
        """Returns the environment that gives a node its own clock."""
        libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        if not libraries:
            raise SystemExit("libfaketime is missing. `./test setup` installs it")
        faketime = {"LD_PRELOAD": libraries[0], "FAKETIME_TIMESTAMP_FILE": self.path(node, "clock"),
                    "FAKETIME_CACHE_DURATION": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        return os.environ | faketime

    def start(self, node):
        port = self.ports[node]
        self.proxies[node] = Proxy(node, port + 3, port + 2, self.cuts)
        flags = ["--advertise", self.seeds[node]]
        flags += ["--data-dir", self.path(node, "data")] * self.is_strict
        super().start(node, flags, self.environment(node))

    def send(self, node, number):
        if node in self.proxies:
            self.processes[node].send_signal(number)

    def end(self, nodes, number=signal.SIGKILL):
        """Ends those of the nodes that run, all at once."""
        running = [node for node in nodes if node in self.proxies]
        for node in running:
            self.send(node, number)
            self.send(node, signal.SIGCONT)
        for node in running:
            process = self.processes[node]
            wait_for(lambda: process.poll() is not None, f"the end of n{node + 1}")
            if process.returncode != (0 if number == signal.SIGTERM else -number):
                self.violations.append(f"n{node + 1} has ended with {process.returncode}")
            self.proxies.pop(node).close()
            # libfaketime removes these files only at a normal exit.
            for file in glob.glob(f"/dev/shm/*faketime_s??_{process.pid}"):
                os.remove(file)

    def rename(self, node):
        """Gives a node the next letter of the alphabet. Returns its former name."""
        old = self.names[node]
        self.names[node] = chr(ord("a") + (ord(old[0]) - ord("a") + 1) % 26) + old[1:]
        return old

    def remove(self, name):
        """Tries to take a node out of the cluster. Returns true if the cluster has removed it."""
        try:
            self.http(self.leader(), f"/api/v1/nodes/remove?name={name}", "POST")
        except OSError as error:
            return isinstance(error, urllib.error.HTTPError) and error.code == 404
        return True

    def set_clock(self, node, seconds_ahead):
        with open(self.path(node, "next"), "w") as file:
            file.write(f"{seconds_ahead:+d}\n")
        os.replace(self.path(node, "next"), self.path(node, "clock"))

    def ask_all(self):
        """Returns the status of every node, or nothing if a node does not reply."""
        try:
            return [self.status(node) for node in self.all]
        except OSError:
            return []

    def leader(self):
        """Waits until all nodes name the same leader, and returns it."""
        names = set()

        def agree():
            names.clear()
            names.update((status["strict"] or {} if self.is_strict else status).get("leader")
                         for status in self.ask_all())
            return len(names) == 1 and all(names)
        wait_for(agree, "one leader that all nodes know")
        return int(names.pop()[1:]) - 1

    def all_vote(self):
        """True if the Raft voters are exactly these nodes, each with its current log."""
        groups = [(status["strict"] or {}).get("nodes", []) for status in self.ask_all()]
        return bool(groups) and all(
            [voter["votes"] and voter["up"] for voter in group] == [True] * len(self.all)
            for group in groups)
