"""A server under random writes is imported while links and nodes fail. Then both sides are compared
by ordinary commands, so that the check does not rely on the import's code."""

import argparse
import os
import random
import signal
import subprocess
import tempfile
import threading
import time

import redis

from nodes import Nodes, server_name, wait_for

DATABASES = [0, 1, 9]
# Capital words are sent as they are. The others are drawn by `word`. A server refuses those commands
# that it does not have, which does no harm.
WRITES = """SET s v; SET s v PX ttl; SET s n EX 900 NX; SET s v KEEPTTL; SETEX s 2 n; APPEND s v;
    GETEX s PX ttl; GETDEL s; MSET s v s n; SETRANGE s i v; SETBIT s i 1; INCR c; INCRBYFLOAT s f;
    BITOP XOR s s s; BITOP DIFF s s s; BITFIELD s INCRBY U8 i n; MSETEX 1 s v PX ttl; DELIFEQ s v;
    HSET h m v m n; HDEL h m; HINCRBY h m n; HINCRBYFLOAT h m f; HPEXPIRE h ttl FIELDS 1 m;
    HPERSIST h FIELDS 1 m; HSETEX h PX ttl FIELDS 1 m n; HGETEX h PX ttl FIELDS 1 m;
    HGETDEL h FIELDS 1 m; SADD e m m m; SPOP e 2; SMOVE e e m; SUNIONSTORE e e e; SDIFFSTORE e e e;
    ZADD z f m f m; ZINCRBY z f m; ZPOPMIN z; ZREMRANGEBYRANK z 0 1; ZUNIONSTORE z 3 z z z;
    ZRANGESTORE z z 0 5; ZADD z GT f m; ZADD z INCR f m; RPUSH l v m; LPUSH l m; LPOP l; RPOPLPUSH l l; LREM l 1 m;
    LINSERT l BEFORE m v; LTRIM l 0 20; LMPOP 2 l l LEFT COUNT 2; SORT e ALPHA STORE l;
    PFADD p v v; PFCOUNT p; PFMERGE p p; GEOADD g f f m; GEORADIUS g 0 0 900 KM STOREDIST z;
    XADD x * m v; XADD x MAXLEN ~ 20 LIMIT 200 * m v; XADD x MAXLEN 30 * m v; XGROUP CREATE x G 0 MKSTREAM;
    XREADGROUP GROUP G m COUNT 2 STREAMS x >; XAUTOCLAIM x G m 0 0 COUNT 2; XGROUP DELCONSUMER x G m;
    XREADGROUP GROUP G m NOACK STREAMS x >; XADD x ACKED MAXLEN 5 * m v; XTRIM x MAXLEN 9;
    PEXPIRE k ttl; PEXPIRE k ttl; EXPIRE k 900; PERSIST k; DEL k; RENAME h h; RENAME s s; COPY z z;
    MOVE k db; COPY l l DB db REPLACE; HSET BIG:HASH v v; RPUSH BIG:LIST v; LPOP BIG:LIST;
    ZINCRBY BIG:ZSET f n; XADD BIG:STREAM * m v; INCR key; PEXPIRE key ttl; EVAL script 2 c x"""
SCRIPT = """redis.call('incr', KEYS[1])
for _, it in ipairs(redis.call('xrange', KEYS[2], '-', '+', 'count', 2)) do
    redis.call('xack', KEYS[2], 'G', it[1]) end"""


def word(kind, keys):
    draw = random.randrange
    if kind in ("s", "c", "h", "e", "z", "l", "p", "g", "x"):
        return f"{kind}:{draw(200)}"
    return {"k": lambda: word(random.choice("schezlx"), keys), "v": lambda: os.urandom(draw(1, 40)),
            "m": lambda: f"m{draw(12)}", "n": lambda: draw(1000), "i": lambda: draw(100),
            "f": lambda: round(random.uniform(-9, 9), 3), "db": lambda: random.choice(DATABASES),
            "ttl": lambda: random.choice([draw(1, 300), draw(1, 4000), 900_000]),
            "key": lambda: f"key:{draw(keys)}", "script": lambda: SCRIPT}.get(kind, lambda: kind)()


def connect(port, database=0):
    client = redis.Redis(port=port, db=database, protocol=2, socket_timeout=120)
    client.response_callbacks.clear()
    return client


def send(client, commands, transaction=False):
    pipeline = client.pipeline(transaction=transaction)
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute(raise_on_error=False)


def fill(port, keys):
    """Writes `keys` small keys, and one key of each type with half as many members."""
    client = connect(port)
    for start in range(0, keys, 2000):
        commands = []
        for at in range(start, start + 2000):
            commands.append([("SET", f"key:{at}", at), ("HSET", f"user:{at}", "a", at, "b", "x" * 40),
                             ("SET", f"key:{at}", at, "PX", 20_000 + at % 60_000),
                             ("ZADD", f"rank:{at}", at / 7, "a", 2, "b")][at % 4])
            commands += [("HSET", "BIG:HASH", at, at), ("RPUSH", "BIG:LIST", at), ("SADD", "BIG:SET", at),
                         ("ZADD", "BIG:ZSET", at / 3, at), ("XADD", "BIG:STREAM", "*", "n", at)] * (at % 2)
        send(client, commands)
    client.set("BIG:STRING", os.urandom(20 << 20))


def write(port, keys, rate, is_over):
    clients = [connect(port, database) for database in DATABASES]
    forms = [line.split() for line in WRITES.split(";")]
    while not is_over.wait(50 / rate):
        commands = [[word(kind, keys) for kind in form] for form in random.choices(forms, k=50)]
        client = random.choice(clients)
        try:
            send(client, commands[3:])
            send(client, commands[:3], transaction=True)
        except redis.ResponseError:
            pass


def read(client, names, has_field_expiries):
    """Returns the type, the content and the expiries of each key."""
    reads = {b"string": ["GET"], b"hash": ["HGETALL"], b"set": ["SMEMBERS"], b"none": ["EXISTS"],
             b"list": ["LRANGE", 0, -1], b"zset": ["ZRANGE", 0, -1, "WITHSCORES"],
             b"stream": ["XRANGE", "-", "+"]}
    kinds = send(client, [("TYPE", name) for name in names])
    values = send(client, [(reads[kind][0], name, *reads[kind][1:]) for name, kind in zip(names, kinds)])
    expiries = send(client, [("PEXPIRETIME", name) for name in names])
    if expiries and isinstance(expiries[0], Exception):
        expiries = send(client, [("PTTL", name) for name in names])
        expiries = [left if left < 0 else time.time() * 1000 + left for left in expiries]
    for name, kind, value, expires in zip(names, kinds, values, expiries):
        if kind == b"hash":
            value = sorted(zip(value[::2], value[1::2]))
            if has_field_expiries and name.startswith(b"h:") and value:
                fields = [field for field, _ in value]
                value += client.execute_command("HPEXPIRETIME", name, "FIELDS", len(fields), *fields)
        elif kind == b"set":
            value = sorted(value)
        elif kind == b"zset":
            value = list(zip(value[::2], map(float, value[1::2])))
        elif kind == b"stream":
            # These are errors if the key has expired meanwhile, or has no group.
            groups, pending = send(client, [("XINFO", "GROUPS", name),
                                            ("XPENDING", name, "G", "-", "+", 10**6)])
            if isinstance(groups, list) and isinstance(pending, list):
                value.append(([group[7] for group in groups], [entry[:2] for entry in pending]))
        yield kind, value, expires


def compare(source, target):
    """Returns the number of keys that differ. A key that expires meanwhile is compared again."""
    differing = total = 0
    has_field_expiries = bool(connect(source).execute_command("COMMAND", "INFO", "HPEXPIRE")[0])
    for database in DATABASES:
        sides = [connect(source, database), connect(target, database)]
        names = sorted({name for side in sides for name in side.execute_command("KEYS", "*")})
        total += len(names)
        for _ in range(3):
            found = []
            for start in range(0, len(names), 1000):
                page = names[start:start + 1000]
                for name, a, b in zip(page, *(read(it, page, has_field_expiries) for it in sides)):
                    if a[:2] != b[:2] or abs(a[2] - b[2]) > (1100 if isinstance(a[2], float) else 0):
                        found.append((name, a, b))
            names = [name for name, *_ in found]
        differing += len(found)
        for name, a, b in found[:5]:
            print(f"database {database}, {name}:\n  source  {str(a)[-600:]}\n  Tombolo {str(b)[-600:]}")
    print(f"{differing} of {total} keys differ")
    return differing


def move(args, folder, nodes, started):
    port = args.port + 50
    started.append(subprocess.Popen(
        [args.server, "--port", str(port), "--save", "", "--repl-backlog-size", "64mb",
         *args.options.split()], cwd=folder, stdout=subprocess.DEVNULL))
    source = connect(port)
    wait_for(lambda: subprocess.call(["redis-cli", "-p", str(port), "PING"],
                                     stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) == 0, "the server")
    fill(port, args.keys)
    is_over = threading.Event()
    writer = threading.Thread(target=write, args=(port, args.keys, args.rate, is_over))
    writer.daemon = True
    writer.start()
    addresses = ",".join(f"127.0.0.1:{node}" for node in nodes.ports)
    command = [nodes.binary, "import", f"redis://127.0.0.1:{port}", "--resp", addresses]
    importer = subprocess.Popen(command)
    started.append(importer)

    def catch_up():
        wait_for(lambda: importer.poll() is not None
                 or send(source, [("INCR", "fence"), ("WAIT", 1, 9000)])[1] == 1, "the import", 600)
        time.sleep(args.seconds / 4)

    catch_up()
    importer.send_signal(signal.SIGSTOP)
    time.sleep(5)
    importer.send_signal(signal.SIGCONT)
    catch_up()
    source.execute_command("CLIENT", "KILL", "TYPE", "slave")
    catch_up()
    nodes.kill(0)
    catch_up()
    is_over.set()
    writer.join()
    importer.terminate()
    return (importer.wait() or compare(port, nodes.ports[2]) or subprocess.call([*command, "--compare"])
            or args.back and move_back(args, folder, nodes, started))


def move_back(args, folder, nodes, started):
    """Loads an export into another server, and compares that with the source."""
    subprocess.check_call([nodes.binary, "export", f"{folder}/back.rdb", "--for", server_name(args.back),
                           "--resp", f"127.0.0.1:{nodes.ports[2]}"])
    port = args.port + 51
    started.append(subprocess.Popen(
        [args.back, "--port", str(port), "--save", "", "--dbfilename", "back.rdb",
         "--sanitize-dump-payload", "yes"], cwd=folder, stdout=subprocess.DEVNULL))
    ping = ["redis-cli", "-p", str(port), "PING"]
    wait_for(lambda: subprocess.run(ping, capture_output=True).stdout == b"PONG\n", "the export", 600)
    return compare(args.port + 50, port)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server")
    parser.add_argument("--binary", required=True)
    parser.add_argument("--keys", type=int, default=400_000)
    parser.add_argument("--rate", type=int, default=5000, help="writes a second, at most")
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--consistency", default="ordered")
    parser.add_argument("--options", default="", help="for the server: --options='--active-replica yes'")
    parser.add_argument("--back", help="a server that loads an export at the end")
    parser.add_argument("--port", type=int, default=22000)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        nodes = Nodes(args.binary, folder, args.port, flags=["--consistency", args.consistency])
        started = []
        try:
            for node in range(3):
                is_strict = args.consistency == "strict"
                nodes.start(node, ["--data-dir", f"{folder}/{node}"] if is_strict else [])
            wait_for(nodes.is_healthy, "three nodes in one cluster")
            raise SystemExit(bool(move(args, folder, nodes, started)))
        finally:
            for process in started:
                process.kill()
            nodes.stop()


main()
