"""Moves a cluster of Tombolo 0.3.0 to this release, and checks that nothing is lost.

This release cannot link with 0.3.0 or read its files, so users must move with a backup. The script
fills three old nodes, follows "Move from 0.2.0 or 0.3.0" in docs/how-to/upgrade.md, and compares
the keys, tables, users and functions of each new node with those of the old cluster. On the way it
makes the two mistakes that the changelog calls harmless: it links an old node with a new one, and
starts the new binary on an old data directory. A second, small move follows the steps that only some
clusters need.
"""

import argparse
import contextlib
import hashlib
import itertools
import json
import os
import pathlib
import shutil
import subprocess
import tempfile

import move_data
from clients import Connection, ErrorReply, Wrong
from move_data import FAR, call, differences, pipeline
from nodes import Nodes, wait_for

NODES = range(3)
ZONES = ["eu/a", "eu/b", "us/a"]
TIMEOUT = 180
OLD_RELEASE = "Tombolo 0.3.0 or older"
USERS_SKIPPED = "the ACL users were not changed"
USERS = {
    "admin": ["on", ">admin", "allkeys", "allchannels", "allcommands"],
    "shop": ["on", ">first", ">second", "~cart:*", "&news", "+@read", "+@write", "+publish", "-del"],
    "report": ["on", ">third", "%R~*", "+@read", "+select", "db=0,strict"],
    "retired": ["off", ">fourth", "allkeys", "allcommands"],
    "deleted": ["on", ">fifth", "allkeys", "allcommands"],
}
SHOP_LIBRARY = """#!lua name=shop
redis.register_function('add', function(keys, args) return redis.call('INCRBY', keys[1], args[1]) end)
"""
SCORES_LIBRARY = """#!lua name=scores
redis.register_function('highest', function(keys, values)
  table.sort(values, function(a, b) return tonumber(a) < tonumber(b) end)
  return values[#values]
end)
"""
SCRIPT = "return 'from a script'"
# The options of `TOMBOLO CREATE`, in the words of 0.3.0. These tables get every type.
MODE_TABLES = {
    "eventual": "CONSISTENCY eventual INDEX 1",
    "ordered": "CONSISTENCY ordered INDEX 2",
    "zonal": "CONSISTENCY zonal INDEX 3",
    "strict": "CONSISTENCY strict INDEX 4",
}
# These tables get strings.
STRING_TABLES = {
    "scores": "POLICY lua(highest) INDEX 5",
    "sorted": "KIND ordered_set",
    "lww": "POLICY last_writer_wins",
    "manual": "MERGE hold",
    "larger": "POLICY yield_island",
    "reviewed": "POLICY merge_only",
    "versioned": "POLICY last_version(/version)",
    "sessions": "TTL 86400000",
    "cache": "MAX_MEMORY 50000000 EVICT allkeys-lru",
    "altered": "CONSISTENCY eventual",
}
OTHER_TABLES = {
    "tags": "KIND bag INDEX 6",
    "presence": "OWNER_DOWN hide",
    "unused": "INDEX 7",
    "fragmented": "FRAGMENTS 4",
    "typed": "ENCODING typed",
}
# Databases without a table of the user's. The settings make database 9 strict.
DATABASES = [0, 9, 15]
# Redis clients cannot use these tables in 0.3.0, so the script uses the command line.
COMMAND_LINE_TABLES = ["fragmented", "typed"]
TABLE_SETTINGS = ["kind", "policy", "owner_down", "merge", "ttl_ms", "consistency", "max_memory",
                  "evict", "encoding"]
RENAMED_VALUES = {"hold": "manual", "yield_island": "larger_side_wins"}


def require(holds, what):
    if not holds:
        raise Wrong(what)


def require_equal(expected, found, what):
    lines = list(itertools.islice(differences(expected, found, what), 40))
    require(not lines, "\n".join(lines))


class Cluster(Nodes):
    """Nodes of either release, with the settings and HTTP routes of 0.3.0.

    Renamed settings are given in all three ways: as flags, as variables and in a file.
    """

    def start(self, node, flags=(), environment=None):
        port = self.ports[node]
        name = self.names[node]
        settings = pathlib.Path(self.folder, "tombolo.toml")
        settings.write_text('silence-timeout = "20s"\nack-timeout = "60s"\nthreads = 1\n')
        addresses = [f"--{what}=127.0.0.1:{port + at}"
                     for at, what in enumerate(["resp", "http", "listen"])]
        with open(f"{self.folder}/{name}.log", "ab") as log:
            self.processes[node] = subprocess.Popen(
                [self.binary, "serve", "--name", name, "--zone", ZONES[node], "--config", settings,
                 "--join", ",".join(self.seeds), *addresses, "--data-dir", self.data_dir(node),
                 "--expect=3", "--strict-databases=9", "--drills", "--begin-after=5m",
                 *self.flags, *flags],
                stdout=log, stderr=log, env={**os.environ, "TOMBOLO_LEDGER_BYTES": "2MiB"})

    def start_all(self):
        for node in NODES:
            self.start(node)
        self.wait_until_healthy()

    def wait_until_healthy(self):
        wait_for(self.is_healthy, "three healthy nodes", TIMEOUT)

    def is_healthy(self):
        with contextlib.suppress(OSError):
            statuses = [self.status(node) for node in NODES]
            return all(it["ready"] and (it.get("verdict") == "whole"
                                        or it.get("cluster_state") == "healthy") for it in statuses)
        return False

    def stop(self):
        codes = super().stop()
        self.processes = [None] * len(NODES)
        return codes

    def data_dir(self, node):
        return pathlib.Path(self.folder, self.names[node])

    def rename_data_dirs(self):
        for node in NODES:
            self.data_dir(node).rename(f"{self.data_dir(node)}.old")

    def log(self, node):
        return pathlib.Path(self.folder, f"{self.names[node]}.log").read_text(errors="replace")

    def cut(self, one, other):
        self.http(one, f"/api/v1/drills/cut?peer={self.names[other]}", "POST")
        self.http(other, f"/api/v1/drills/cut?peer={self.names[one]}", "POST")

    def heal(self, node):
        self.http(node, "/api/v1/drills/heal", "POST")

    def client(self, node, table=0):
        client = Connection(self.ports[node], TIMEOUT)
        # A table that another node has just created may still be loading here.
        wait_for(lambda: client.call("SELECT", table) == b"OK"
                 and not isinstance(client.call("EXISTS", "key"), ErrorReply),
                 f"table {table} on {self.names[node]}", TIMEOUT)
        return client

    def run(self, *arguments, node=0):
        """Runs a subcommand of this cluster's binary, which must succeed. Returns its output."""
        done = subprocess.run([self.binary, *arguments, f"--http=127.0.0.1:{self.ports[node] + 1}"],
                              cwd=self.folder, capture_output=True, text=True, errors="replace")
        require(done.returncode == 0, f"tombolo {' '.join(arguments)}:\n{done.stdout}{done.stderr}")
        return done.stdout


@contextlib.contextmanager
def partition(cluster):
    """Separates n3 from n1 and n2."""
    cluster.cut(0, 2)
    cluster.cut(1, 2)
    yield
    for node in NODES:
        cluster.heal(node)
    cluster.wait_until_healthy()


def create_tables(cluster):
    admin = cluster.client(0)
    call(admin, "FUNCTION", "LOAD", SHOP_LIBRARY)
    call(admin, "FUNCTION", "LOAD", SCORES_LIBRARY)
    call(admin, "SCRIPT", "LOAD", SCRIPT)
    for name, options in {**MODE_TABLES, **STRING_TABLES, **OTHER_TABLES}.items():
        call(admin, "TOMBOLO", "CREATE", name, *options.split())
    # The table `scores` keeps the code that it was created with, so the backup must have both.
    call(admin, "FUNCTION", "LOAD", "REPLACE", SCORES_LIBRARY.replace("#values", "1"))
    for name, rules in USERS.items():
        call(admin, "ACL", "SETUSER", name, *rules)
    call(admin, "ACL", "DELUSER", "deleted")


def fill(cluster, elements):
    create_tables(cluster)
    # Concurrent increments and adds, which the heal merges.
    sides = [cluster.client(node, "eventual") for node in (0, 2)]
    with partition(cluster):
        for number, client in enumerate(sides):
            pipeline(client, [("INCRBY", "merged counter", 5), ("SADD", "merged set", number),
                              ("RPUSH", "merged list", number),
                              ("XADD", "merged stream", "*", "side", number)])
    for table in [*MODE_TABLES, *DATABASES]:
        clients = [cluster.client(node, table) for node in NODES]
        move_data.write_every_type(clients)
        call(clients[0], "SET", "name", table)
        if table in MODE_TABLES:
            move_data.write_large_collections(clients[0], elements)
    for table in STRING_TABLES:
        move_data.write_strings(cluster.client(1, table))
    for node in NODES:
        call(cluster.client(node, "tags"), "SADD", "colours", "red", f"from {node}")
    pipeline(cluster.client(0, "tags"), [("SADD", "expiring", "a", move_data.EVERY_BYTE),
                                         ("PEXPIREAT", "expiring", FAR)])
    call(cluster.client(0, "presence"), "SET", "ada", "online")
    # The keys of this table were written before it had a default TTL, and must not get one.
    call(cluster.client(0), "TOMBOLO", "ALTER", "altered", "TTL", 86_400_000,
         "CONSISTENCY", "ordered")
    for table, number in itertools.product(COMMAND_LINE_TABLES, range(8)):
        cluster.run("set", "--table", table, f"key{number}", json.dumps({"number": number}))


def read_configurations(cluster, node):
    """Returns the settings of the user's tables, in the words of this release."""
    return {table["name"]: {name: RENAMED_VALUES.get(table[name], table[name])
                            for name in TABLE_SETTINGS}
            for table in cluster.status(node)["tables"] if not table["name"].startswith("tombolo:")}


def read_node(cluster, node):
    """Returns everything that the move must preserve, as one node has it."""
    admin = cluster.client(node)
    state = {
        "tables": read_configurations(cluster, node),
        "users": sorted(call(admin, "ACL", "LIST")),
        "functions": sorted(call(admin, "FUNCTION", "LIST", "WITHCODE")),
    }
    # Tables with a number are selected by that number, so a lost number is a difference too.
    for name, options in {**MODE_TABLES, **STRING_TABLES, **OTHER_TABLES}.items():
        if name in COMMAND_LINE_TABLES:
            lines = cluster.run("scan", "*", "--values", "--table", name, node=node).splitlines()
            state[name] = dict(line.split("\t") for line in lines)
        else:
            number = options.partition("INDEX ")[2]
            state[name] = move_data.read_table(cluster.client(node, number or name))
    for number in DATABASES:
        state[f"database {number}"] = move_data.read_table(cluster.client(node, number))
    return state


def compare(cluster, expected, when):
    for node in NODES:
        require_equal(expected, read_node(cluster, node), f"{when}, {cluster.names[node]}")
    print(f"ok  {when}, all three nodes have the keys, tables, users and functions", flush=True)


def checksums(folder):
    return {str(path): path.is_file() and hashlib.sha256(path.read_bytes()).hexdigest()
            for path in folder.rglob("*")}


def check_old_directory_is_refused(new):
    before = checksums(new.data_dir(0))
    require(before, "the old node has written no file")
    new.start(0)
    wait_for(lambda: new.processes[0].poll() is not None, "the refusal of an old data directory")
    require(new.stop() == [1] and OLD_RELEASE in new.log(0), f"no refusal:\n{new.log(0)[-1000:]}")
    require_equal(before, checksums(new.data_dir(0)), "the refused data directory")
    print("ok  an old data directory is refused, and no file has changed", flush=True)


def check_old_node_is_refused(old_binary, new_binary, folder, port):
    os.mkdir(folder)
    old = Cluster(old_binary, folder, port)
    new = Cluster(new_binary, folder, port)

    def is_refused():
        with contextlib.suppress(OSError):
            return OLD_RELEASE in str(new.status(1)["refusals"])
    try:
        old.start(0)
        new.start(1)
        wait_for(is_refused, "the refusal of an old node, in the status of the new node")
        require(OLD_RELEASE in new.log(1), "the log does not mention the old node")
        require(not old.status(0)["links"] and not new.status(1)["links"], "the nodes have linked")
    finally:
        old.stop()
        new.stop()
    print("ok  an old node is refused at the handshake", flush=True)


def check_users(cluster, node):
    # A user, a password, a command, and how the reply begins.
    cases = [
        ("shop", "first", ["SET", "cart:1", "tea"], "b'OK'"),
        ("shop", "second", ["GET", "cart:1"], "b'tea'"),
        ("shop", "first", ["PUBLISH", "news", "hello"], "0"),
        ("shop", "first", ["PUBLISH", "secrets", "hello"], "NOPERM"),
        ("shop", "first", ["GET", "text"], "NOPERM"),
        ("shop", "first", ["DEL", "cart:1"], "NOPERM"),
        ("shop", "third", ["GET", "cart:1"], "WRONGPASS"),
        ("report", "third", ["GET", "text"], "b'plain'"),
        ("report", "third", ["SET", "text", "changed"], "NOPERM"),
        ("report", "third", ["SELECT", 4], "b'OK'"),
        ("report", "third", ["SELECT", 1], "NOPERM"),
        ("retired", "fourth", ["PING"], "WRONGPASS"),
        ("deleted", "fifth", ["PING"], "WRONGPASS"),
    ]
    for user, password, command, expected in cases:
        with Connection(cluster.ports[node]) as client:
            reply = client.call("AUTH", user, password)
            if reply == b"OK":
                reply = client.call(*command)
        require(str(reply).startswith(expected), f"{user}, {command}: {reply}, not {expected}")


def check_writes_continue(cluster):
    """Checks state that shows only in the next write, such as the position of a consumer group."""
    script = hashlib.sha1(SCRIPT.encode()).hexdigest()
    for table, node in zip([*MODE_TABLES, *DATABASES], itertools.cycle(NODES)):
        client = cluster.client(node, table)
        require(isinstance(client.call("XADD", "stream", "9-1", "n", 9), ErrorReply),
                f"table {table} has reused the id of a deleted entry")
        counter, reply, delivered, acknowledged, distinct = pipeline(client, [
            ("FCALL", "add", 1, "counter", 12),
            ("EVALSHA", script, 0),
            ("XREADGROUP", "GROUP", "workers", "ada", "STREAMS", "stream", ">"),
            ("XACK", "stream", "workers", "1-1", "2-1", "3-1"),
            ("PFCOUNT", "sparse hll"),
        ])
        require_equal([42, b"from a script", [b"6-1", b"7-1", b"8-1"], 2, 3],
                      [counter, reply, [entry[0] for entry in delivered[0][1]], acknowledged,
                       distinct], f"new commands in table {table}")


def check_conflict_function(cluster):
    clients = [cluster.client(node, "scores") for node in NODES]
    with partition(cluster):
        # The highest value of `ada` is the older write, so the policy `newest` would choose 9.
        pipeline(clients[0], [("SET", "ada", 10), ("SET", "bob", 9)])
        pipeline(clients[2], [("SET", "ada", 9), ("SET", "bob", 10)])
        require_equal([[b"10", b"9"], [b"9", b"10"]],
                      [call(clients[node], "MGET", "ada", "bob") for node in (0, 2)], "the sides")
    wait_for(lambda: all(call(it, "MGET", "ada", "bob") == [b"10", b"10"] for it in clients),
             "the Lua function resolves the conflicts")


def move(old, new, options):
    old.start_all()
    fill(old, options.elements)
    # Steps 1 and 2: the clients have stopped writing, and the nodes agree.
    old.run("verify", "--within=2m")
    expected = read_node(old, 0)
    require(len(expected["strict"][b"large set"]["value"]) == options.elements
            and expected["eventual"][b"merged counter"]["value"] == b"10"
            and expected["presence"] and len(expected["fragmented"]) == 8, "the old data is wrong")
    # Step 3.
    old.run("backup", "tables.backup")
    # Step 4.
    require(old.stop() == [0, 0, 0], "an old node has not stopped cleanly")
    check_old_directory_is_refused(new)
    old.rename_data_dirs()
    # Step 5.
    new.start_all()
    # Step 7. This cluster does not need the steps 6, 8 and 9.
    require(USERS_SKIPPED not in new.run("restore", "tables.backup"), "the users were skipped")
    if options.damage:
        call(new.client(0, "strict"), *options.damage)
    # Step 10: presence tables start empty.
    moved = {**expected, "presence": {}}
    compare(new, moved, "after the restore")
    require(new.stop() == [0, 0, 0], "a new node has not stopped cleanly")
    new.start_all()
    compare(new, moved, "after a restart")
    for node in NODES:
        check_users(new, node)
    print("ok  users can log in, and are restricted", flush=True)
    check_writes_continue(new)
    print("ok  functions and scripts run, and counters and streams continue", flush=True)
    check_conflict_function(new)
    print("ok  the Lua conflict function resolves the conflicts of a partition", flush=True)
    new.run("verify")
    new.stop()
    # The way back.
    for node in NODES:
        shutil.rmtree(new.data_dir(node))
        os.rename(f"{old.data_dir(node)}.old", old.data_dir(node))
    old.start_all()
    require_equal(moved, read_node(old, 0), "after going back")
    print("ok  the old binary starts again from the old data directories", flush=True)
    return sum(len(keys) for name, keys in moved.items()
               if name not in ["tables", "users", "functions"])


def move_with_extra_steps(old_binary, new_binary, folder, port):
    """Moves a cluster that has altered database 0, and whose users differ from its ACL file."""
    os.mkdir(folder)
    pathlib.Path(folder, "users.acl").write_text("user revoked on >old ~* +@all\n")
    flags = [f"--acl-file={folder}/users.acl"]
    old = Cluster(old_binary, folder, port, flags=flags)
    new = Cluster(new_binary, folder, port, flags=flags)
    alter = ["alter", "default", "--consistency=zonal", "--ttl=24h", "--evict=allkeys-lru"]

    def read(cluster, node):
        client = cluster.client(node)
        return {"tables": read_configurations(cluster, node), "keys": move_data.read_table(client),
                "users": sorted(call(client, "ACL", "LIST"))}
    try:
        old.start_all()
        old.run(*alter)
        move_data.write_strings(old.client(0))
        pipeline(old.client(0), [("ACL", "SETUSER", "shop", *USERS["shop"]),
                                 ("ACL", "DELUSER", "revoked")])
        expected = read(old, 0)
        old.run("backup", "tables.backup")
        old.stop()
        old.rename_data_dirs()
        new.start_all()
        # Step 6.
        new.run(*alter)
        # Steps 7 and 8.
        if USERS_SKIPPED in new.run("restore", "tables.backup"):
            new.run("restore", "tables.backup", "--exact", "--table", "tombolo:users")
        for node in NODES:
            require_equal(expected, read(new, node), f"after the extra steps, {new.names[node]}")
    finally:
        old.stop()
        new.stop()
    print("ok  a cluster with an ACL file and an altered database 0 moves too", flush=True)


def main():
    parser = argparse.ArgumentParser(prog="soak/move-from", description=__doc__)
    parser.add_argument("old", help="a binary of Tombolo 0.3.0")
    parser.add_argument("new", help="a binary of this release")
    parser.add_argument("--elements", type=int, default=20_000,
                        help="size of the large collections (default: 20000)")
    parser.add_argument("--port", type=int, default=9300,
                        help="first of 60 free ports (default: 9300)")
    parser.add_argument("--damage", nargs="+", metavar="ARGUMENT",
                        help="a command to send to the table `strict` after the restore, to prove "
                             "that the check can fail; for example: XACK stream workers 1-1")
    options = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="move-from-")
    old = Cluster(options.old, folder, options.port)
    # The changelog tells clusters with sites to add this setting.
    new = Cluster(options.new, folder, options.port, flags=["--failover-scope=site"])
    try:
        keys = move(old, new, options)
        check_old_node_is_refused(old.binary, new.binary, f"{folder}/mixed", options.port + 30)
        move_with_extra_steps(old.binary, new.binary, f"{folder}/extra", options.port + 30)
    except (Wrong, SystemExit) as error:
        raise SystemExit(f"FAILED: {error}\nThe logs and files are in {folder}.")
    finally:
        old.stop()
        new.stop()
    shutil.rmtree(folder)
    print(f"{keys} keys have moved")


if __name__ == "__main__":
    main()
