"""A real server loads a data file. Tombolo imports the same file and exports it, and a real server
loads the export. Then the two real servers are compared, without any code of Tombolo."""

import argparse
import contextlib
import os
import random
import shutil
import subprocess
import tempfile

import redis

from nodes import Nodes, server_name, wait_for

FAR = 9_000_000_000_000
LIBRARY = "#!lua name=shop\nredis.register_function('one', function() return 1 end)"


class Unloadable(Exception):
    """A server has refused its file."""


def connect(port, database=0):
    client = redis.Redis(port=port, db=database, protocol=2, socket_timeout=300, retry=None)
    client.response_callbacks.clear()
    return client


def attempt(client, *command):
    """Returns the reply, or None if the server lacks the command or does not reply yet."""
    with contextlib.suppress(redis.ResponseError, redis.ConnectionError):
        return client.execute_command(*command)


@contextlib.contextmanager
def server(program, folder, port, file=None):
    """Runs a server that checks every byte of its file."""
    with tempfile.TemporaryDirectory(dir=folder) as own:
        if file:
            shutil.copy(file, f"{own}/dump.rdb")
        process = subprocess.Popen(
            [program, "--port", str(port), "--save", "", "--sanitize-dump-payload", "yes",
             "--logfile", "log"], cwd=own, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            wait_for(lambda: process.poll() is not None or attempt(connect(port), "PING"), program)
            if process.poll() is not None:
                raise Unloadable(open(f"{own}/log", errors="replace").read()[-300:])
            yield own
        finally:
            process.kill()
            process.wait()


def fill(port):
    """Writes every type in every encoding that the server has."""
    numbers = [sign * (2**bits + step) for bits in (3, 7, 12, 15, 23, 31, 62)
               for sign in (1, -1) for step in (-1, 0)]
    # The sizes of a listpack's elements have a longer encoding from 128 and from 16,383 bytes on.
    sizes = [0, 1, 63, 64, 125, 126, 127, 4095, 4096, *range(16_376, 16_381), 70_000]
    long = [os.urandom(size) for size in sizes] + [b"ab" * size for size in sizes]
    kinds = {"numbers": numbers, "short": ["a", "", "007", "1.0", *numbers], "long": long,
             "many": [f"m{at}" for at in range(3000)]}
    for database in (0, 15):
        client = connect(port, database)
        run = client.execute_command
        for kind, values in kinds.items():
            run("RPUSH", f"list:{kind}", *values)
            run("SADD", f"set:{kind}", *values)
            scores = [random.choice([random.uniform(-9, 9), 1e300, 7, "-inf"]) for _ in values]
            run("ZADD", f"zset:{kind}", *(word for pair in zip(scores, values) for word in pair))
            for name in (f"hash:{kind}", f"expiring:{kind}"):
                run("HSET", name, *(word for value in values for word in (value, value)))
            for at, value in enumerate(values):
                run("SET", f"string:{kind}:{at}", value, *["PXAT", FAR + at] * (at % 2))
                run("XADD", f"stream:{kind}", f"{1 + at // 3}-{at % 3}", "f", value,
                    *[value, at] * (at % 5 == 0))
                if at % 2:
                    attempt(client, "HPEXPIREAT", f"expiring:{kind}", FAR + at, "FIELDS", 1, value)
            fill_groups(run, f"stream:{kind}")
            run("PEXPIREAT", f"set:{kind}", FAR)
        run("XGROUP", "CREATE", "stream:empty", "g", "5-5", "MKSTREAM")
        run("XADD", "stream:trimmed", "MAXLEN", 0, f"{2**64 - 1}-7", "f", "v")
        run("PFADD", "log", *range(5000))
    attempt(client, "FUNCTION", "LOAD", LIBRARY)
    run("SAVE")


def fill_groups(run, name):
    for group, start in [("work", "0"), ("idle", "$"), ("7", "2-0")]:
        run("XGROUP", "CREATE", name, group, start)
    for consumer in ("bob", "ada", "bob"):
        run("XREADGROUP", "GROUP", "work", consumer, "COUNT", 4, "STREAMS", name, ">")
    run("XGROUP", "CREATECONSUMER", name, "work", "eve")
    run("XCLAIM", name, "work", "ada", 0, "1-1", "RETRYCOUNT", 70_000)
    run("XACK", name, "work", "2-1")
    run("XDEL", name, "1-2", "6-0")


def stream(client, name):
    """Returns XINFO STREAM FULL, without what depends on the server's version or memory."""
    def kept(flat, *names):
        return {name: value for name, value in zip(flat[::2], flat[1::2]) if name.decode() in names}

    def group(flat):
        found = kept(flat, "name", "last-delivered-id", "entries-read", "pending", "consumers")
        names = "name", "seen-time", "active-time", "pending"
        return found | {b"consumers": [kept(it, *names) for it in found[b"consumers"]]}

    found = kept(client.execute_command("XINFO", "STREAM", name, "FULL", "COUNT", 0), "entries",
                 "last-generated-id", "max-deleted-entry-id", "entries-added", "groups")
    return found | {b"groups": [group(it) for it in found[b"groups"]]}


def value(client, name):
    run = client.execute_command
    kind = run("TYPE", name)
    if kind == b"hash":
        flat = run("HGETALL", name)
        expiries = attempt(client, "HPEXPIRETIME", name, "FIELDS", len(flat) // 2, *flat[::2])
        return kind, sorted(zip(flat[::2], flat[1::2], expiries or [-1] * len(flat)))
    if kind == b"zset":
        flat = run("ZRANGE", name, 0, -1, "WITHSCORES")
        return kind, list(zip(flat[::2], map(float, flat[1::2])))
    return kind, {b"string": lambda: run("GET", name), b"list": lambda: run("LRANGE", name, 0, -1),
                  b"set": lambda: sorted(run("SMEMBERS", name)),
                  b"stream": lambda: stream(client, name)}.get(kind, lambda: None)()


def content(port):
    found = {"functions": sorted(it[-1] for it in connect(port).execute_command(
        "FUNCTION", "LIST", "WITHCODE"))}
    for database in range(16):
        client = connect(port, database)
        for name in client.execute_command("KEYS", "*"):
            found[database, name] = value(client, name), client.execute_command("PEXPIRETIME", name)
    return found


def check(args, folder, nodes, file):
    """Returns true if the file comes back unchanged, or if the server refuses it too."""
    port = args.port + 50
    imported = subprocess.run(
        [nodes.binary, "import", file, "--flush", "--resp", f"127.0.0.1:{nodes.ports[1]}"],
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    try:
        with server(args.server, folder, port, file):
            before = content(port)
    except Unloadable:
        printed = imported.stdout.strip() if imported.returncode else "imports it"
        print(f"{file}: the server refuses it. Tombolo: {printed}")
        return True
    if imported.returncode:
        print(f"{file}: NOT IMPORTED: {imported.stdout}")
        return False
    exported = f"{folder}/export.rdb"
    back = args.back or args.server
    subprocess.run([nodes.binary, "export", exported, "--for", server_name(back), "--allow-incomplete",
                    "--resp", f"127.0.0.1:{nodes.ports[0]}"], check=True)
    with server(back, folder, port, exported):
        after = content(port)
    differing = [key for key in before | after if before.get(key) != after.get(key)]
    for key in differing[:3]:
        print(f"{key}:\n  before {str(before.get(key))[-700:]}\n  after  {str(after.get(key))[-700:]}")
    print(f"{file}: {len(differing)} of {len(before) - 1} keys differ")
    return not differing


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", help="of Redis 7.2 or later, or of Valkey")
    parser.add_argument("files", nargs="*")
    parser.add_argument("--back", help="another server, which loads the exports")
    parser.add_argument("--binary", required=True)
    parser.add_argument("--port", type=int, default=23000)
    args = parser.parse_intermixed_args()
    with tempfile.TemporaryDirectory() as folder:
        if not args.files:
            with server(args.server, folder, args.port + 50) as own:
                fill(args.port + 50)
                args.files = [shutil.copy(f"{own}/dump.rdb", f"{folder}/made.rdb")]
        nodes = Nodes(args.binary, folder, args.port, count=2)
        try:
            nodes.start_all()
            raise SystemExit(not all([check(args, folder, nodes, file) for file in args.files]))
        finally:
            nodes.stop()


main()
