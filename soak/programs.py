"""Runs programs against a Redis server, and against three nodes of which one is killed in between.

A program's output must be the same in both runs. The connections to Redis are broken at the same
point, because each library handles a lost connection in its own way.

A program "at volume" works on 100,000 items through a node that does not lead, and no node is
killed. Its steps whose label ends in a parenthesis are timed.

A program "with Sentinel" asks the nodes for the master, which is killed. In a second run the master
is cut off.

Programs with streams also run through a follower, and the leader is killed.

Programs with locks or queues also run on strict databases, through two partitions.
"""

import argparse
import contextlib
import json
import os
import pathlib
import re
import select
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

from redis import RedisError

from clients import Connection
from nodes import wait_for

ROOT = pathlib.Path(__file__).parent.parent
PAGE = ROOT / "docs/reference/libraries.md"
PROBES = ROOT / "soak/probes"
BASE = int(os.environ.get("PORTS", "8540"))
# The nodes have the same ports on different addresses, as they have behind a name.
HOSTS = ["127.0.0.11", "127.0.0.12", "127.0.0.13"]
RESP, HTTP, LISTEN, SENTINEL = range(BASE, BASE + 4)
NODES = [(host, RESP) for host in HOSTS]
SENTINELS = [(host, SENTINEL) for host in HOSTS]
NAME = "tombolo.test"
REDIS, BALANCER = ("127.0.0.1", BASE + 40), ("127.0.0.1", BASE + 41)
REDIS_SENTINEL = ("127.0.0.1", BASE + 42)
LANGUAGES = {
    "Python": [[sys.executable, f"python_{kind}.py"]
               for kind in ("caches", "messages", "streams", "volume")],
    "JavaScript": [["node", "node.js"]],
    "PHP": [["php", "php.php"]],
    "Ruby": [["ruby", "ruby.rb"]],
}
# Time limits in seconds: for one program, and for one at volume.
PROGRAM_TIMEOUT, VOLUME_TIMEOUT = 30, 600
LOCKS_AND_QUEUES = ["python-redis-lock", "pottery", "Celery (broker)", "Huey", "redlock",
                    "redis-semaphore", "Symfony lock", "Sidekiq", "RQ", "BullMQ",
                    "taskiq (streams)", "FastStream (streams)", "Symfony Messenger"]
STREAMS = ["RQ", "taskiq (streams)", "FastStream (streams)", "socket.io (streams)", "BullMQ",
           "Symfony Messenger"]
# Programs whose probes make up for a loss that comes only now and then, with that loss.
PARTLY = {"socket.io (streams)": "can drop a message when the leader dies"}
# Words of the remarks on programs that work, but not through a partition.
WEAKNESSES = ["fails in the majority", "fails in the minority", "does not follow"]
# Seconds for which a program's node is cut off: long enough for it to refuse a request.
CUT_FOR = 3
# Seconds within which a Sentinel notices that it has lost its majority.
NOTICES_SPLIT = 0.3


def redis_cli(server, *words):
    return subprocess.run(["redis-cli", "-h", server[0], "-p", str(server[1]), *words],
                          capture_output=True, text=True, timeout=VOLUME_TIMEOUT).stdout


class Nodes:
    """Three nodes behind the HAProxy of docs/how-to/failover.md."""

    def __init__(self, binary, folder, strict):
        self.binary, self.folder, self.strict = binary, folder, strict
        self.processes = [self.start(node) for node in range(3)]
        self.balancer = subprocess.Popen(["haproxy", "-db", "-f", self.configuration()])
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.stop)
            wait_for(self.is_healthy, "the nodes are one cluster, and HAProxy has found them")
            on_failure.pop_all()

    def start(self, node):
        ports = [f"--{what}={HOSTS[node]}:{port}"
                 for what, port in [("resp", RESP), ("http", HTTP), ("listen", LISTEN)]]
        seeds = ",".join(f"{host}:{LISTEN}" for host in HOSTS)
        log = open(self.folder / f"n{node + 1}.log", "ab")
        options = ["--name", f"n{node + 1}", "--cluster-name", "programs", "--join", seeds,
                   "--expect", "3", "--fault-injection", *ports]
        if self.strict:
            options += ["--consistency=strict", f"--data-dir={self.folder}/n{node + 1}",
                        "--ack-timeout=2s"]
        else:
            options += [f"--sentinel={HOSTS[node]}:{SENTINEL}"]
        return subprocess.Popen([self.binary, "serve", *options], stdout=log, stderr=log)

    def configuration(self):
        """Extracts the HAProxy configuration from the page and fills in these nodes' ports."""
        page = (ROOT / "docs/how-to/failover.md").read_text()
        recipe = re.search(r"```haproxy\n(.*?)```", page, re.DOTALL)[1]
        recipe = recipe.replace("*:6379", "%s:%d" % BALANCER)
        recipe = re.sub(r".*check-ssl.*\n", "", recipe)
        for node in range(3):
            at = f"{HOSTS[node]}:{RESP} check port {HTTP}"
            recipe = re.sub(rf"(server n{node + 1}) .*", rf"\1 {at}", recipe)
        path = self.folder / "haproxy.cfg"
        path.write_text(recipe)
        return path

    def status(self, node):
        with urllib.request.urlopen(f"http://{HOSTS[node]}:{HTTP}/api/v1/status", timeout=5) as it:
            return json.load(it)

    def follower(self):
        """Returns the address of a node that does not lead."""
        return NODES[1 if self.status(0)["leader"] == "n3" else 2]

    def is_healthy(self):
        is_node_healthy = lambda node: self.status(node)["cluster_state"] == "healthy"
        def is_settled():
            """HAProxy disconnects the clients when a node that has returned becomes the master."""
            urllib.request.urlopen(f"http://{HOSTS[0]}:{HTTP}/ready?master", timeout=5).close()
            return "node:n1" in redis_cli(BALANCER, "info", "server")
        try:
            return all(map(is_node_healthy, range(3))) and is_settled()
        except OSError:
            return False

    def kill_busiest(self):
        """Kills the node with the most clients, so that the program loses its connection."""
        def clients(node):
            return redis_cli(NODES[node], "client", "list").count("\n")
        self.kill(max(range(3), key=clients))

    def kill(self, node):
        self.killed = node
        self.processes[node].kill()
        self.processes[node].wait()

    def wait_for_master(self, node, asked=SENTINELS):
        ask = lambda it: redis_cli(it, "sentinel", "get-master-addr-by-name", "programs")
        wait_for(lambda: all(HOSTS[node] in ask(it) for it in asked), f"n{node + 1} is the master")

    def restart_killed(self):
        self.processes[self.killed] = self.start(self.killed)
        wait_for(self.is_healthy, "the killed node is back")

    def strict_leader(self):
        """Waits until the strict tables have three voters and a leader. Returns the leader."""
        def is_settled():
            group = self.status(0)["strict"]
            return group["leader"] and sum(it["votes"] and it["up"] for it in group["nodes"]) == 3
        wait_for(is_settled, "three voters have a leader")
        return int(self.status(0)["strict"]["leader"][1:]) - 1

    def inject_fault(self, node, path):
        url = f"http://{HOSTS[node]}:{HTTP}/api/v1/fault-injection/{path}"
        urllib.request.urlopen(url, data=b"", timeout=5).close()

    def cut_off(self, node):
        for other in {0, 1, 2} - {node}:
            self.inject_fault(node, f"cut?peer=n{other + 1}")

    def heal(self):
        for node in range(3):
            self.inject_fault(node, "heal")

    def stop(self):
        for process in [self.balancer, *self.processes]:
            process.terminate()
            process.wait()


def give_name(folder):
    """Lets the programs that start from now on find all nodes under one name."""
    hosts = folder / "hosts"
    hosts.write_text("".join(f"{host} {NAME}\n" for host in HOSTS))
    os.environ.update(LD_PRELOAD="libnss_wrapper.so", NSS_WRAPPER_HOSTS=str(hosts))


def run(command, server, nodes, name, in_between=None):
    """Runs a program. Returns its output lines, and the seconds of its timed steps by their labels.
    Calls `in_between` when the program pauses. `nodes` is for programs that take a list of
    addresses instead of `server`."""
    addresses = {"SERVER": server[0], "NODES": ",".join("%s:%d" % node for node in nodes)}
    process = subprocess.Popen([*command, str(server[1]), name], cwd=PROBES, text=True,
                               env=os.environ | addresses, stdin=subprocess.PIPE,
                               stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    timeout = PROGRAM_TIMEOUT if in_between else VOLUME_TIMEOUT
    timer = threading.Timer(timeout, process.kill)
    timer.start()
    lines, seconds, last = [], {}, time.monotonic()
    for line in process.stdout:
        lines.append(line.rstrip("\n"))
        if label := re.match(r"(\S+\)): ", line):
            seconds[label[1]] = time.monotonic() - last
        last = time.monotonic()
        if lines[-1] == "PAUSE":
            in_between()
            process.stdin.write("\n")
            process.stdin.flush()
    process.wait()
    if not timer.is_alive():
        lines.append(f"(no end within {timeout} s)")
    timer.cancel()
    return lines, seconds


def compare_outputs(expected, found):
    """Compares a program's output with Redis and with Tombolo. Returns the result as text."""
    repeated = sum(int(line.split()[1]) for line in found if line.startswith("REPEATED"))
    expected, found = ([line for line in lines if not line.startswith("REPEATED")]
                       for lines in (expected, found))
    if found == expected:
        return "works", f"calls repeated after the kill: {repeated}" if repeated else ""
    same = 0
    while same < min(len(found), len(expected)) and found[same] == expected[same]:
        same += 1
    line = found[same] if same < len(found) else "no more output"
    line = line[:100].replace("|", "/").replace("`", "")
    return "partly" if "PAUSE" in found[:same] else "not", missing_commands() or f"`{line}`"


def missing_commands():
    """The commands that the program has sent to Redis, and that Tombolo does not have."""
    used = set(re.findall(r"cmdstat_([^:|]+)", redis_cli(REDIS, "info", "commandstats")))
    is_known = lambda name: redis_cli(BALANCER, "command", "info", name).strip()
    missing = [name for name in sorted(used) if not is_known(name)]
    return f"needs {' '.join(f'`{name.upper()}`' for name in missing)}" if missing else ""


def break_connections():
    """Disconnects the clients of Redis, as killing a node disconnects those of Tombolo."""
    for kind in ("normal", "pubsub"):
        redis_cli(REDIS, "client", "kill", "type", kind)


def try_with_kill(nodes, server, command, name):
    """Returns a program's output with Redis and with Tombolo, and no remark."""
    expected, _ = run(command, REDIS, [REDIS], name, break_connections)
    nodes.killed = None
    found, _ = run(command, server, NODES, name, nodes.kill_busiest)
    if nodes.killed is not None:
        nodes.restart_killed()
    return expected, found, ""


def try_with_streams(nodes, server, command, name):
    """Like `try_with_kill`. If the program works, it also runs through a follower whose leader is
    killed."""
    expected, found, _ = try_with_kill(nodes, server, command, name)
    if compare_outputs(expected, found)[0] != "works":
        return expected, found, ""
    redis_cli(BALANCER, "flushall")
    leader = int(nodes.status(0)["leader"][1:]) - 1
    found, _ = run(command, nodes.follower(), NODES, name, lambda: nodes.kill(leader))
    if "PAUSE" in found:
        nodes.restart_killed()
    return expected, found, ""


def check_job_ids_in_split(nodes):
    """Checks that BullMQ needs a strict table: only there is no id given twice, and no job lost."""
    redis_cli(BALANCER, "flushall")
    leader = nodes.strict_leader() if nodes.strict else 0

    def heal():
        nodes.heal()
        wait_for(nodes.is_healthy, "the partition has healed")
    steps = [lambda: nodes.cut_off(leader), heal]
    lines, _ = run(["node", "bullmq_split.js"], BALANCER, NODES, "", lambda: steps.pop(0)())
    consistency = "strict" if nodes.strict else "ordered"
    print(f"BullMQ on both sides, {consistency} | {lines[-1]}", flush=True)
    if lines[-1].endswith(": 0 ids twice, 0 lost") != nodes.strict or "ids twice" not in lines[-1]:
        raise SystemExit("docs/reference/libraries.md is wrong about BullMQ in a partition")


def try_with_sentinel(nodes, _server, command, name):
    """Returns a program's output with Redis and with Tombolo, and a remark on a partition."""
    expected, _ = run(command, REDIS_SENTINEL, [REDIS_SENTINEL], name, break_connections)
    nodes.wait_for_master(0)
    found, _ = run(command, SENTINELS[0], SENTINELS, name, lambda: nodes.kill(0))
    if "PAUSE" not in found:
        return expected, found, ""
    nodes.restart_killed()
    redis_cli(BALANCER, "flushall")
    nodes.wait_for_master(0)
    records = lambda: [table["fingerprint"] for table in nodes.status(0)["tables"]]
    # Freeing these changes the fingerprint, as a write of the program would.
    wait_for(lambda: int(records()[0], 16) == 0, "the garbage of FLUSHALL is freed")
    at_split = []

    def split():
        nodes.cut_off(0)
        nodes.wait_for_master(1, SENTINELS[1:])
        time.sleep(NOTICES_SPLIT)
        at_split.extend(records())
    in_split, _ = run(command, SENTINELS[0], SENTINELS, name, split)
    has_moved = compare_outputs(expected, in_split)[0] == "works" and records() == at_split
    nodes.heal()
    wait_for(nodes.is_healthy, "the partition has healed")
    verb = "follows" if has_moved else "does not follow"
    return expected, found, f"{verb} the majority in a partition"


def check_balancer_in_split(nodes):
    """Checks that HAProxy takes its clients away from a master that is cut off, and back."""
    def reached():
        # HAProxy closes the connections while there is no master.
        with contextlib.suppress(RedisError), contextlib.ExitStack() as stack:
            clients = [stack.enter_context(Connection(BALANCER[1])) for _ in range(6)]
            replies = [client.call("INFO", "server") for client in clients]
            return set(re.findall(r"node:(n\d)", str(replies)))
    wait_for(lambda: reached() == {"n1"}, "HAProxy uses only the master")
    nodes.cut_off(0)
    wait_for(lambda: reached() == {"n2"}, "HAProxy uses the master of the majority")
    nodes.heal()
    wait_for(nodes.is_healthy, "the partition has healed")
    wait_for(lambda: reached() == {"n1"}, "HAProxy returns to the first master")


def check_balancer_reload(nodes):
    """Checks that no connection stays with the old HAProxy process, which follows no failover."""
    with Connection(BALANCER[1]) as client:
        assert client.call("PING") == b"PONG"
        old = nodes.balancer
        nodes.balancer = subprocess.Popen(["haproxy", "-db", "-f", nodes.configuration(),
                                           "-sf", str(old.pid)])
        wait_for(lambda: old.poll() is not None, "the old HAProxy process has ended")
    wait_for(nodes.is_healthy, "the new HAProxy process has found the master")


def try_at_volume(nodes, _server, command, name):
    """Returns a program's output with Redis and with Tombolo, and a remark with its times."""
    expected, redis = run(command, REDIS, [REDIS], name)
    with socket.create_connection(BALANCER) as bystander:
        found, tombolo = run(command, nodes.follower(), NODES, name)
        if select.select([bystander], [], [], 0)[0]:
            found.append("HAProxy has closed the connection of another client")
    expected += [f"keys: {redis_cli(REDIS, 'dbsize').strip()}"] * len(NODES)
    found += [f"keys: {redis_cli(node, 'dbsize').strip()}" for node in NODES]
    times = (f"`{step}` {tombolo.get(step, 0):.1f} s ({redis[step]:.1f})" for step in redis)
    return expected, found, ", ".join(times)


def try_with_splits(nodes, command, name):
    """Returns a remark on a program that runs on strict databases. Once the leader is cut off
    from the program's node. Once that node is cut off, and comes back."""
    redis_cli(REDIS, "flushall")
    expected, _ = run(command, REDIS, [REDIS], name, lambda: None)
    for is_in_majority in (True, False):
        redis_cli(BALANCER, "flushall")
        leader = nodes.strict_leader()
        healer = threading.Timer(PROGRAM_TIMEOUT if is_in_majority else CUT_FOR, nodes.heal)

        def split():
            nodes.cut_off(leader)
            healer.start()
        node = NODES[(leader + is_in_majority) % 3]
        found, _ = run(command, node, [node], name, split)
        healer.cancel()
        nodes.heal()
        wait_for(nodes.is_healthy, "the partition has healed")
        result, remark = compare_outputs(expected, found)
        side = "majority" if is_in_majority else "minority"
        print(f"{name} in the {side} | {result} | {remark}", flush=True)
        if result != "works":
            return f"use a strict table; fails in the {side} of a partition"
    return "use a strict table; works during a partition"


def programs(wanted):
    """Lists the programs: language, command, name and version."""
    for language, commands in LANGUAGES.items():
        for command in commands:
            listed = subprocess.run([*command, "0"], cwd=PROBES, text=True, check=True,
                                    stdout=subprocess.PIPE).stdout
            for name, version in (line.split("\t") for line in listed.splitlines()):
                if not wanted or name in wanted:
                    yield language, command, name, version


def try_all(nodes, server, wanted, splits):
    """A row for each program: language, name, version, result and remark."""
    for language, command, name, version in programs(wanted):
        redis_cli(REDIS, "flushall")
        redis_cli(REDIS, "config", "resetstat")
        redis_cli(BALANCER, "flushall")
        attempt = try_at_volume if name.endswith(" at volume") else try_with_kill
        attempt = try_with_sentinel if name.endswith(" with Sentinel") else attempt
        attempt = try_with_streams if name in STREAMS else attempt
        expected, found, times = attempt(nodes, server, command, name)
        result, remark = compare_outputs(expected, found)
        if result == "works" and name in PARTLY:
            result, remark = "partly", PARTLY[name]
        remark = "; ".join(filter(None, [remark, times if result == "works" else "",
                                         splits.get(name)]))
        row = [language, name, version, result, remark]
        print(" | ".join(row), flush=True)
        if wanted:
            print("with Redis:", *expected, "with Tombolo:", *found, sep="\n  ")
        yield row


def start_redis_sentinel(folder):
    path = folder / "sentinel.conf"
    path.write_text("bind %s\nport %d\nsentinel monitor programs %s %d 1\n"
                    % (*REDIS_SENTINEL, *REDIS))
    return subprocess.Popen(["redis-server", path, "--sentinel"], stdout=subprocess.DEVNULL)


def check(rows):
    """Fails if a program does not work, or has a weakness that the page does not name."""
    page = PAGE.read_text().splitlines()
    worse = []
    for language, name, _, result, remark in rows:
        known = next((line for line in page if line.startswith(f"| {language} | {name} |")), "")
        has_passed = result == "works" or remark == PARTLY.get(name)
        if not has_passed or any(it in remark and it not in known for it in WEAKNESSES):
            worse.append(name)
    if worse:
        raise SystemExit(f"worse than docs/reference/libraries.md says: {', '.join(worse)}")
    working = sum(result == "works" for *_, result, _ in rows)
    print(f"{working} programs work, and {len(rows) - working} partly")


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("names", nargs="*")
    options.add_argument("--binary", required=True)
    options.add_argument("--by-name", action="store_true",
                         help="connect to a name with three addresses, and not to HAProxy")
    options.add_argument("--check", action="store_true",
                         help="compare the results with docs/reference/libraries.md, and do not write it")
    options = options.parse_args()
    with tempfile.TemporaryDirectory(prefix="tombolo-programs-") as folder:
        redis = subprocess.Popen(["redis-server", "--port", str(REDIS[1]), "--bind", REDIS[0],
                                  "--save", "", "--dir", folder], stdout=subprocess.DEVNULL)
        sentinel = start_redis_sentinel(pathlib.Path(folder))
        nodes = None
        try:
            binary = os.path.abspath(options.binary)
            nodes = Nodes(binary, pathlib.Path(folder), strict=True)
            splits = {name: try_with_splits(nodes, command, name)
                      for _, command, name, _ in programs(options.names)
                      if name in LOCKS_AND_QUEUES}
            if "BullMQ" in splits:
                check_job_ids_in_split(nodes)
            nodes.stop()
            nodes = Nodes(binary, pathlib.Path(folder), strict=False)
            check_balancer_in_split(nodes)
            check_balancer_reload(nodes)
            if "BullMQ" in splits:
                check_job_ids_in_split(nodes)
            if options.by_name:
                give_name(pathlib.Path(folder))
            server = (NAME, RESP) if options.by_name else BALANCER
            rows = list(try_all(nodes, server, options.names, splits))
        finally:
            if nodes:
                nodes.stop()
            for process in (sentinel, redis):
                process.terminate()
                process.wait()
    if options.check:
        check(rows)
    elif not options.names and not options.by_name:
        table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
        head, rest = PAGE.read_text().split("|---|---|---|---|---|\n")
        end = rest[rest.index("\n\n"):]
        PAGE.write_text(f"{head}|---|---|---|---|---|\n{table.rstrip()}{end}")


if __name__ == "__main__":
    main()
