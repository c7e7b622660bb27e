"""Locks, transactions, scripts, rate limits and a web framework's cache on several nodes.

Usage: programs.py DOOMED PORT PORT

DOOMED is the port of a node that ends while the programs run on the others. Operations that are
under way at that moment may report that their outcome is unknown.
"""

import socket
import sys
import threading
import time

import django
from django.conf import settings
import limits
import redis
from redis.exceptions import LockError, ResponseError

DOOMED, *PORTS = (int(port) for port in sys.argv[1:])
UNKNOWN = ("no reply from", "NOACK", "had no leader")
failures = []


def check(what, is_right):
    if not is_right:
        failures.append(what)


class Worker(threading.Thread):
    """Repeats an action until some time after the node is gone. Counts what it did."""

    over = threading.Event()

    def __init__(self, port, action):
        super().__init__(daemon=True)
        self.redis = redis.Redis(port=port, socket_timeout=30)
        self.action = action
        self.sure = self.unsure = self.rounds = 0

    def run(self):
        while not self.over.is_set():
            try:
                self.sure += self.action(self.redis)
            except LockError:
                self.unsure += 1
            except ResponseError as error:
                self.unsure += 1
                check(f"{self.action.__name__}: {error}", any(it in str(error) for it in UNKNOWN))
            self.rounds += 1


def count_in_lock(r):
    with r.lock("job", timeout=3, blocking_timeout=30):
        r.set("in lock", int(r.get("in lock") or 0) + 1)
    return 1


def count_in_transaction(r):
    def add(pipe):
        value = int(pipe.get("in transaction") or 0)
        pipe.multi()
        pipe.set("in transaction", value + 1)

    r.transaction(add, "in transaction")
    return 1


def count_in_pipeline(r):
    one, other = r.pipeline().incr("one").incr("other").execute()
    check(f"one transaction saw {one} and {other}", one == other)
    return 1


HIT = """
local hits = redis.call('INCR', KEYS[1])
if hits == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {hits, redis.call('PTTL', KEYS[1])}
"""


def count_in_script(r):
    hits, left = r.register_script(HIT)(keys=["in script"], args=[600_000])
    check(f"{hits} hits, {left} ms left", 0 < left <= 600_000)
    return 1


def while_a_node_ends():
    """Every count must be right, whatever was under way when the node ended."""
    counters = {
        "in lock": count_in_lock,
        "in transaction": count_in_transaction,
        "one": count_in_pipeline,
        "in script": count_in_script,
    }
    workers = {
        key: [Worker(port, action) for port in PORTS for _ in range(2)]
        for key, action in counters.items()
    }
    every = [worker for some in workers.values() for worker in some]
    for worker in every:
        worker.start()
    wait_for_rounds(every)
    print("under way", flush=True)
    while is_there(DOOMED):
        time.sleep(0.01)
    wait_for_rounds(every)
    Worker.over.set()
    for worker in every:
        worker.join()
    r = redis.Redis(port=PORTS[0])
    for key, some in workers.items():
        sure = sum(worker.sure for worker in some)
        unsure = sum(worker.unsure for worker in some)
        counted = int(r.get(key))
        check(f"{key}: {counted} of {sure} and {unsure}", sure <= counted <= sure + unsure)


def wait_for_rounds(workers):
    before = [worker.rounds for worker in workers]
    while any(worker.rounds < start + 3 for worker, start in zip(workers, before)):
        time.sleep(0.01)


def is_there(port):
    try:
        socket.create_connection(("127.0.0.1", port)).close()
        return True
    except OSError:
        return False


def rate_limits():
    """The limit holds for all nodes together."""
    stores = [limits.storage.storage_from_string(f"redis://127.0.0.1:{port}") for port in PORTS]
    five = limits.parse("5/hour")
    for strategy in (limits.strategies.FixedWindowRateLimiter,):
        limiters = [strategy(store) for store in stores]
        free = [limiters[turn % len(limiters)].hit(five, "ada") for turn in range(8)]
        check(f"{strategy.__name__}: {free}", free == [True] * 5 + [False] * 3)
        limiters[0].clear(five, "ada")
        check(f"{strategy.__name__}: not cleared", limiters[1].hit(five, "ada"))


def web_cache():
    """Django's cache, by the requests of two processes."""
    backend = "django.core.cache.backends.redis.RedisCache"
    caches = {
        name: {"BACKEND": backend, "LOCATION": f"redis://127.0.0.1:{port}"}
        for name, port in zip(("default", "other"), PORTS)
    }
    settings.configure(CACHES=caches)
    django.setup()
    from django.core.cache import caches

    one, other = caches["default"], caches["other"]
    check("set_many", one.set_many({"a": 1, "b": [2]}, timeout=60) == [])
    check("get_many", other.get_many(["a", "b", "c"]) == {"a": 1, "b": [2]})
    check("incr", other.incr("a", 4) == 5 and one.get("a") == 5)
    check("add", not other.add("a", 9) and other.add("c", 9))
    check("touch", one.touch("c", 100))
    one.delete_many(["a", "b"])
    check("delete_many", other.get_many(["a", "b", "c"]) == {"c": 9})


while_a_node_ends()
rate_limits()
web_cache()
if failures:
    sys.exit("\n".join(failures[:20]))
print("programs: all checks passed")
