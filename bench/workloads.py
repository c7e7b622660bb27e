"""A Redis client, and workloads with the features that real applications switch on.

A server can be fast in a benchmark and slow in production, because a feature such as keyspace
notifications takes every write off the fast path. Each `Workload` therefore runs INCR, HSET and
LPUSH with one feature. Two more workloads are a job queue and a rate limiter.

A workload needs a new server, because some features leave traces. Its constructor creates the keys
and switches the feature on. The caller then measures *passes*, which use every key once:

    pipelines = workload.prepare(name)   # not measured
    workload.run(pipelines)              # measured
    workload.check()                     # fails if the feature had no effect
"""

import contextlib
import re
import selectors
import socket
import ssl
import sys
import threading
import time

IN_FLIGHT = 16
TIMEOUT = 120
VALUE = "v" * 50


def encode(words):
    parts = (f"${len(word)}\r\n{word}\r\n" for word in words)
    return f"*{len(words)}\r\n{''.join(parts)}".encode()


def pipelines_of(commands, in_flight=IN_FLIGHT):
    """Encodes commands, each a list of words. Returns pairs of bytes and a number of replies."""
    groups = (commands[at:at + in_flight] for at in range(0, len(commands), in_flight))
    return [(b"".join(map(encode, group)), len(group)) for group in groups]


def wait_until(condition, what):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.01)


class Client:
    """One connection. An error reply ends the program, so that no failure is measured."""

    def __init__(self, port, uses_tls=False):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if uses_tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            self.socket = context.wrap_socket(self.socket)
        self.replies = self.socket.makefile("rb")

    def reply(self):
        line = self.replies.readline()
        kind = line[:1]
        if kind in (b":", b"+"):
            return line[1:-2]
        if kind in (b"", b"-"):
            sys.exit(f"the server has replied {line!r}" if line else "the server has disconnected")
        if kind == b"_" or line[1:3] == b"-1":
            return None
        length = int(line[1:])
        if kind == b"$":
            return self.replies.read(length + 2)[:-2]
        return [self.reply() for _ in range(2 * length if kind == b"%" else length)]

    def call(self, *words):
        self.socket.sendall(encode([str(word) for word in words]))
        return self.reply()

    def run(self, pipelines):
        for request, replies in pipelines:
            self.socket.sendall(request)
            for _ in range(replies):
                self.reply()

    def info(self, field):
        return int(re.search(rf"^{field}:(\d+)", self.call("INFO").decode(), re.M)[1])


class Workload:
    """No feature. This is the baseline for the others."""

    # The commands of each case, for one key.
    CASES = {"INCR": ["INCR c:{key}"], "HSET 4": [f"HSET h:{{key}} a {VALUE} b 2 c 3 d 4"],
             "LPUSH": [f"LPUSH q:{{key}} {VALUE}"]}
    USES_TLS = False

    def __init__(self, port, keys, connections):
        self.port = port
        self.keys = range(keys)
        self.control = self.connect()
        self.clients = [self.connect() for _ in range(connections)]
        self.fill()
        self.switch_on()

    def connect(self):
        return Client(self.port, self.USES_TLS)

    def commands(self, name):
        return [command.format(key=f"{key:012}").split()
                for key in self.keys for command in self.CASES[name]]

    def key_names(self, name):
        return [words[1] for words in self.commands(name)]

    def fill(self):
        for name in self.CASES:
            self.control.run(pipelines_of(self.commands(name), 256))

    def switch_on(self):
        pass

    def prepare(self, name):
        """Returns the pipelines of the next pass."""
        return pipelines_of(self.commands(name))

    def run(self, pipelines):
        """Keeps one pipeline in flight on each connection."""
        for at in range(0, len(pipelines), len(self.clients)):
            turn = list(zip(self.clients, pipelines[at:at + len(self.clients)]))
            for client, (request, _) in turn:
                client.socket.sendall(request)
            for client, (_, replies) in turn:
                for _ in range(replies):
                    client.reply()

    def check(self):
        pass


class PushWorkload(Workload):
    """The base of workloads in which another client gets a message about every written key."""

    # A name that only the message about the last key of a pass contains.
    LAST_KEY = "end-of-pass"

    def listen(self, *commands):
        self.listener = self.connect()
        for command in commands:
            self.listener.call(*command.split())
        self.has_ended = threading.Event()
        self.received = 0
        self.listener.socket.settimeout(None)
        threading.Thread(target=self.drain, daemon=True).start()

    def drain(self):
        tail = b""
        with contextlib.suppress(OSError):
            while data := self.listener.socket.recv(1 << 16):
                self.received += len(data)
                if self.LAST_KEY.encode() in tail + data:
                    self.has_ended.set()
                tail = data[1 - len(self.LAST_KEY):]

    def wait_for_listener(self):
        if not self.has_ended.wait(TIMEOUT):
            sys.exit("the listening client has not got its last message")
        self.has_ended.clear()

    def run(self, pipelines):
        """Includes the delivery of all messages."""
        self.received = 0
        super().run(pipelines)
        self.control.call("INCR", self.LAST_KEY)
        self.wait_for_listener()

    def check(self):
        # A message contains at least the 14 bytes of its key.
        if self.received < 14 * len(self.keys):
            sys.exit(f"{len(self.keys)} writes have caused only {self.received} bytes of messages")


class Notifications(PushWorkload):
    """A client subscribes to the keyspace notifications of all writes."""

    def switch_on(self):
        self.control.call("CONFIG", "SET", "notify-keyspace-events", "EA")
        self.listen("PSUBSCRIBE __keyevent@0__:*")


class Tracking(PushWorkload):
    """A client has cached every key, so that every write sends an invalidation."""

    def switch_on(self):
        self.listen("HELLO 3", "CLIENT TRACKING ON")

    def prepare(self, name):
        keys = [*self.key_names(name), self.LAST_KEY]
        reads = [["EXISTS", *keys[at:at + 256]] for at in range(0, len(keys), 256)]
        self.listener.socket.sendall(b"".join(map(encode, [*reads, ["ECHO", self.LAST_KEY]])))
        self.wait_for_listener()
        return super().prepare(name)


class Watch(Workload):
    """Another client watches every key."""

    def prepare(self, name):
        keys = self.key_names(name)
        for at in range(0, len(keys), 256):
            self.control.call("WATCH", *keys[at:at + 256])
        return super().prepare(name)

    def check(self):
        self.control.call("MULTI")
        self.control.call("SET", "watched", 1)
        if self.control.call("EXEC") is not None:
            sys.exit("EXEC has succeeded although the watched keys were written")


class BlockedWorkers(Workload):
    """Workers are blocked on a list that nobody writes."""

    WORKERS = 16
    POP = encode(["BRPOP", "jobs", "0"])

    def switch_on(self):
        self.workers = [self.connect() for _ in range(self.WORKERS)]
        for worker in self.workers:
            worker.socket.sendall(self.POP)
        self.check()

    def check(self):
        wait_until(lambda: self.control.info("blocked_clients") == self.WORKERS,
                   "all workers are blocked")


class Ttl(Workload):
    """Every key has a TTL."""

    def switch_on(self):
        for name in self.CASES:
            expires = [["EXPIRE", key, "3600"] for key in self.key_names(name)]
            self.control.run(pipelines_of(expires, 256))

    def check(self):
        if any(int(self.control.call("TTL", f"{kind}:{0:012}")) < 0 for kind in "chq"):
            sys.exit("a key has lost its TTL")


class Eviction(Workload):
    """The server is at its memory limit, and every write creates a key."""

    # With fewer keys of each type, buffers would be most of the memory.
    MIN_KEYS = 8_192

    def next_keys(self):
        self.keys = range(self.keys.stop, self.keys.stop + len(self.keys))

    def switch_on(self):
        while self.keys.stop < self.MIN_KEYS:
            self.next_keys()
            self.fill()
        self.control.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        self.control.call("CONFIG", "SET", "maxmemory", self.control.info("used_memory"))
        # The first evictions also bring the usage down to the level at which it stays.
        self.next_keys()
        self.fill()

    def prepare(self, name):
        self.next_keys()
        self.evicted = self.control.info("evicted_keys")
        return super().prepare(name)

    def check(self):
        if self.control.info("evicted_keys") == self.evicted:
            sys.exit("no key was evicted")


class Tls(Workload):
    """The clients use TLS."""

    USES_TLS = True


class Queue(BlockedWorkers):
    """Producers push jobs to blocked workers. A request is one job, with its push and its pop."""

    CASES = {"job": [f"LPUSH jobs {VALUE}"]}

    def fill(self):
        pass

    def run(self, pipelines):
        """Lets the workers take all jobs of a pipeline, so that the next one finds them blocked."""
        with selectors.DefaultSelector() as selector:
            for worker in self.workers:
                selector.register(worker.socket, selectors.EVENT_READ, worker)
            for request, jobs in pipelines:
                self.clients[0].run([(request, jobs)])
                while jobs > 0:
                    for key, _ in selector.select(TIMEOUT) or sys.exit("a job has not arrived"):
                        key.data.reply()
                        key.data.socket.sendall(self.POP)
                        jobs -= 1


class RateLimiter(Workload):
    """Each key gets two hits, and expires before the next pass. A hit is two requests."""

    WINDOW_MS = 200
    CASES = {"INCR, PEXPIRE": ["INCR r:{key}", f"PEXPIRE r:{{key}} {WINDOW_MS} NX"] * 2}

    def prepare(self, name):
        last = f"r:{self.keys[-1]:012}"
        wait_until(lambda: self.control.call("EXISTS", last) == b"0", "the counters have expired")
        return super().prepare(name)


WORKLOADS = {"plain": Workload, "notifications": Notifications, "tracking": Tracking,
             "watch": Watch, "blocked": BlockedWorkers, "ttl": Ttl, "eviction": Eviction,
             "tls": Tls, "queue": Queue, "limiter": RateLimiter}
