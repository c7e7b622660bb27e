"""Searches for costly requests. Users with few permissions send the requests of `attacks.py` to a
follower of three nodes, while other clients watch every node."""

import argparse
import collections
import multiprocessing
import random
import selectors
import shutil
import socket
import sys
import tempfile
import time

import redis

from attacks import Attacks
from clients import Connection, ErrorReply
from nodes import Nodes

USERS = {
    b"reader": b"+@read +@connection +@transaction +@pubsub +eval_ro +fcall_ro +info -@admin",
    b"writer": b"+@all -@admin -script|kill -function|kill",
}
FOLLOWER = 1
# The share of a container's memory that a node takes as its limit by default.
SHARE = 0.7
FILL = b"""for i = ARGV[1], ARGV[1] + 999 do local call = redis.call
    call('hset', 'bighash', i, i) call('sadd', 'bigset', i) call('rpush', 'biglist', i)
    call('zadd', 'bigsorted', i, i) call('zadd', 'bignames', 0, i) call('zincrby', 'bigboard', i, i)
    call('geoadd', 'bigmap', i % 100, i % 80, i) call('set', i, i)
    call('xadd', 'bigstream', i + 1, 'f', i) end
    redis.call('xreadgroup', 'group', 'all', 'bob', 'streams', 'bigstream', '>')"""


def fill(admin, elements):
    for words in [["flushdb"], ["script", "flush"], ["function", "flush"], ["set", "fixed", 1],
                  ["setrange", "bigstring", 40 * elements, "x"], ["pfadd", "log", "a"],
                  ["xgroup", "create", "bigstream", "all", 0, "mkstream"]] + [
                      ["eval", FILL, 0, first] for first in range(0, elements, 1_000)]:
        admin.call(*words)


def command_table(admin, user):
    """Returns the name and arity of each command that a user may send."""
    rows = admin.call("command")
    rows += [sub for row in rows for sub in row[9]]
    table = sorted((row[0], row[1]) for row in rows if not row[9])
    ask = lambda name, arity: admin.call("acl", "dryrun", user, *(name.split(b"|") + [1] * 9)[:abs(arity)])
    return [command for command in table if ask(*command) == b"OK"]


def send(port, user, sent, connections, reads, seconds):
    """Sends bytes on several connections, for `seconds` at most.

    This uses plain sockets instead of redis-py, because an attack may end within a command, leave
    its replies unread, or close only its sending side. All other clients here use redis-py.
    """
    waiting = selectors.DefaultSelector()
    sent = memoryview(b"auth %b secret\r\n" % user + sent)
    sockets = [socket.create_connection(("127.0.0.1", port)) for _ in range(connections)]
    for each in sockets:
        each.setblocking(False)
        waiting.register(each, selectors.EVENT_WRITE | reads * selectors.EVENT_READ, [0])
    end = time.monotonic() + seconds
    while waiting.get_map() and time.monotonic() < end:
        for key, events in waiting.select(0.1):
            try:
                if events & selectors.EVENT_READ:
                    if not key.fileobj.recv(1 << 20):
                        raise EOFError
                elif events & selectors.EVENT_WRITE:
                    key.data[0] += key.fileobj.send(sent[key.data[0]:][:1 << 20])
                    if key.data[0] == len(sent) and not reads:
                        raise EOFError
                    if key.data[0] == len(sent):
                        # The node ends a blocking command, and closes, when the input ends.
                        key.fileobj.shutdown(socket.SHUT_WR)
                        waiting.modify(key.fileobj, selectors.EVENT_READ, key.data)
            except (EOFError, OSError):
                waiting.unregister(key.fileobj)
    time.sleep(0 if reads else 0.2)
    for each in sockets:
        each.close()


def attack(port, user, seed, table, max_bytes, reports):
    attacks = Attacks(random.Random(f"{seed} {user}"), table, max_bytes)
    while True:
        shown, sent, connections, reads = attacks.request()
        reports.put(("begins", user, shown))
        send(port, user, sent, connections, reads, 10 if reads else 1)


def watch(node, port, what, reports):
    """Repeats a command, and reports the longest wait of each second."""
    client, longest, reported = Connection(port), 0, 0
    client.call("select", 1 if what == "write" else 0)
    words = {"ping": ["ping"], "read": ["scard", "bigset"], "write": ["set", node, 1]}[what]
    while True:
        began = time.monotonic()
        try:
            reply = client.call(*words)
        except redis.RedisError as error:
            return reports.put(("fails", f"{what} on n{node + 1}", str(error)))
        # The writer may have filled the memory with data, or have replaced the set.
        if isinstance(reply, ErrorReply) and not str(reply).startswith(("OOM command", "WRONGTYPE")):
            return reports.put(("fails", f"{what} on n{node + 1}", str(reply)))
        longest = max(longest, time.monotonic() - began)
        if began > reported + 1 or longest > 1:
            reports.put(("waits", f"{what} on n{node + 1}", longest))
            longest, reported = 0, began
        time.sleep(0.05)


def peak_memory(process):
    lines = open(f"/proc/{process.pid}/status")
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM"))


def fault_of(nodes, limit, links):
    """Returns what is wrong with the nodes, if anything is."""
    for node, process in enumerate(nodes.processes):
        if process.poll() is not None:
            return f"n{node + 1} has ended with {process.returncode}"
        status = nodes.status(node)
        since = sorted((link["peer"], link["since"]) for link in status["links"])
        if links.setdefault(node, since) != since or status["leader"] != "n1":
            return f"n{node + 1} has lost a link or its leader: {status['summary']}"
    for node, process in enumerate(nodes.processes):
        if peak_memory(process) > limit / SHARE:
            return f"n{node + 1} has had more than {limit / SHARE / 2**20:.0f} MiB of memory"
    return None


def run(nodes, options, reports, helpers):
    admin = Connection(nodes.ports[0])
    for user, permissions in USERS.items():
        rules = b"on >secret ~* &* db=0 " + permissions
        assert admin.call("acl", "setuser", user, *rules.split()) == b"OK"
    assert [admin.call("select", number) for number in [1, 0]] == [b"OK"] * 2
    fill(admin, options.members)
    tables, max_bytes = {user: command_table(admin, user) for user in USERS}, 160 * options.members
    for node, port in enumerate(nodes.ports):
        helpers += [(watch, node, port, what, reports) for what in ["ping", "read", "write"]]
    helpers += [(attack, nodes.ports[FOLLOWER], user, options.seed, table, max_bytes, reports)
                for user, table in tables.items()]
    helpers[:] = [multiprocessing.Process(target=it[0], args=it[1:], daemon=True) for it in helpers]
    for helper in helpers:
        helper.start()
    began = checked = filled = time.monotonic()
    recent = {user: collections.deque(maxlen=5) for user in USERS}
    longest, links, count, faults = {}, {}, 0, []
    while time.monotonic() < began + options.seconds and (options.all or not faults):
        kind, who, what = reports.get(timeout=120)
        fault = None
        if kind == "begins":
            count += 1
            recent[who].append(f"  {time.monotonic() - began:7.1f} s {who.decode()} {what}")
        elif kind == "waits":
            longest[who.split()[0]] = max(longest.get(who.split()[0], 0), what)
            fault = what > options.patience and f"a {who} has waited for {what:.1f} s"
        elif kind == "fails":
            fault = f"a {who} has failed: {what}"
        if not fault and reports.empty() and time.monotonic() > checked + 1:
            checked, fault = time.monotonic(), fault_of(nodes, options.memory << 20, links)
        if fault and fault not in faults:
            faults.append(fault)
            print(f"at {time.monotonic() - began:.1f} s {fault}, after", *sum(map(list, recent.values()), []),
                  sep="\n", flush=True)
        if time.monotonic() > filled + 20:
            # The writer deletes and replaces the large keys.
            helpers.append(multiprocessing.Process(
                target=lambda: fill(Connection(nodes.ports[0]), options.members), daemon=True))
            helpers[-1].start()
            filled = time.monotonic()
    waits = ", ".join(f"{what} {seconds * 1e3:.0f} ms" for what, seconds in sorted(longest.items()))
    peak = max(peak_memory(it) for it in nodes.processes if it.poll() is None) >> 20
    print(f"costs: seed {options.seed}, {count} requests from {max(map(len, tables.values()))} commands, "
          f"{len(faults)} faults; longest {waits}; {peak} MiB with a limit of {options.memory}")
    return not faults


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--members", type=int, default=100_000, help="size of the large keys")
    parser.add_argument("--memory", type=int, default=512, help="limit of each node, in MiB")
    parser.add_argument("--patience", type=float, default=1, help="longest wait of others, in s")
    parser.add_argument("--port", type=int, default=17_900)
    parser.add_argument("--all", action="store_true", help="go on after a fault")
    options = parser.parse_args()
    multiprocessing.set_start_method("fork")
    folder, helpers = tempfile.mkdtemp(prefix="tombolo-costs-"), []
    flags = ["--max-memory", f"{options.memory}MiB"]
    nodes = Nodes(options.binary, folder, options.port, flags=flags)
    try:
        nodes.start_all()
        has_held = run(nodes, options, multiprocessing.Queue(), helpers)
    finally:
        for helper in multiprocessing.active_children():
            helper.kill()
        for node in range(len(nodes.ports)):
            nodes.kill(node)
    if not has_held:
        sys.exit(f"the logs are in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
