"""Random commands of every type on the islands of a cluster, and a comparison after each change of
the islands: the data on every node must follow the rules of docs/reference/data-types.md.

Commands are sent one after the other, so the causal context of each command is known.
"""

import collections
import json
import time

import redis
from redis.exceptions import BusyLoadingError, TryAgainError

from commands import some_command
from merges import Island
from nodes import wait_for

KEYS = [f"key{number}" for number in range(40)]
COMMANDS = 60
SIZES = {"string": "STRLEN", "hash": "HLEN", "zset": "ZCARD", "set": "SCARD", "list": "LLEN"}
CONTENTS = {"string": ["GET"], "hash": ["HGETALL"], "set": ["SMEMBERS"],
            "zset": ["ZRANGE", 0, -1, "WITHSCORES"], "list": ["LRANGE", 0, -1]}
SCRIPT = """local replies = {}
for at, words in ipairs(cjson.decode(ARGV[1])) do replies[at] = redis.call(unpack(words)) end
return replies"""


class Wrong(Exception):
    """The data on the nodes violates the merge rules."""


def connect(port):
    client = redis.Redis(port=port, protocol=2, decode_responses=True, socket_timeout=60,
                         retry=redis.retry.Retry(redis.backoff.NoBackoff(), 0))
    client.response_callbacks.clear()
    return client


class Islands:
    """The nodes in their islands, and the expected content of each island."""

    def __init__(self, nodes, random):
        self.nodes, self.random = nodes, random
        self.clients = [connect(port) for port in nodes.ports]
        self.groups = [(list(range(len(nodes.ports))), Island())]
        self.history = collections.defaultdict(list)
        self.unclear = set()
        self.commands = 0

    # Faults.

    def split(self):
        """Cuts an island in two."""
        whole = max(self.groups, key=lambda group: len(group[0]))
        self.random.shuffle(whole[0])
        at = self.random.randrange(1, len(whole[0]))
        self.groups.remove(whole)
        self.groups += [(whole[0][:at], whole[1]), (whole[0][at:], whole[1].copy())]
        for one in whole[0][:at]:
            for other in whole[0][at:]:
                self.nodes.cut(one, other)
        self.settle(f"cut {self.shape()}")

    def meet(self, count):
        """Joins some islands while the others stay apart."""
        self.random.shuffle(self.groups)
        joined, self.groups = self.groups[:count], self.groups[count:]
        members = [node for group, _ in joined for node in group]
        for node in members:
            # The others keep refusing this node while it restores its own cuts from them.
            self.nodes.heal(node)
            self.cut_from_others(node, members)
        self.groups.append((members, Island.joined([island for _, island in joined])))
        self.settle(f"met {self.shape()}")

    def restart(self):
        """Kills a node that is not alone, and starts it again after some commands."""
        group, island = max(self.groups, key=lambda group: len(group[0]))
        if len(group) < 2:
            return
        victim = self.random.choice(group)
        self.nodes.kill(victim)
        group.remove(victim)
        self.some_commands()
        self.nodes.start(victim)
        wait_for(lambda: self.nodes.ready(victim), "the restarted node is ready")
        group.append(victim)
        self.cut_from_others(victim, group)
        self.settle(f"restarted n{victim + 1} {self.shape()}")

    def cut_from_others(self, node, members):
        for other in range(len(self.nodes.ports)):
            if other not in members:
                self.nodes.cut(node, other)

    def shape(self):
        return " | ".join(" ".join(f"n{node + 1}" for node in group) for group, _ in self.groups)

    # Commands.

    def some_commands(self):
        for _ in range(3):
            for group, island in self.random.sample(self.groups, len(self.groups)):
                for _ in range(COMMANDS // 3):
                    self.one_command(group, island)

    def one_command(self, group, island):
        usable = [key for key in KEYS if key not in self.unclear]
        node = self.random.choice(group)
        count = self.random.randrange(2, 5) if self.random.random() < 0.1 else 1
        wanted = [some_command(island, usable, self.random, time.time()) for _ in range(count)]
        words = [words for words, _, _ in wanted]
        expected = [reply for _, reply, _ in wanted]
        replies = self.send(node, words)
        # Wait explicitly: writers do not wait for peers whose links keep breaking, as they do here.
        self.clients[node].wait(len(group) - 1, 5000)
        self.commands += count
        for (words, reply, keys), found in zip(wanted, replies):
            for key in keys:
                self.history[key].append(f"{time.time():.3f} n{node + 1} {words} -> {found}")
            if isinstance(found, Exception):
                self.unclear |= set(keys)
            elif found != reply:
                raise Wrong(f"{words} on n{node + 1} replied {found}, not {reply}\n{self.tell(keys)}")

    def send(self, node, commands):
        """Sends one command, or several as a transaction or script. Returns the replies. If
        the outcome is uncertain, returns the error once for each command."""
        commands = [[str(word) for word in words] for words in commands]
        client = self.clients[node]
        deadline = time.monotonic() + 30
        while True:
            try:
                if len(commands) == 1:
                    return [client.execute_command(*commands[0])]
                if self.random.random() < 0.5:
                    pipeline = client.pipeline(transaction=True)
                    for words in commands:
                        pipeline.execute_command(*words)
                    return pipeline.execute()
                return client.eval(SCRIPT, 0, json.dumps(commands))
            except (TryAgainError, BusyLoadingError) as error:
                # The command was not executed, because the island has no leader yet.
                if time.monotonic() > deadline:
                    raise Wrong(f"n{node + 1} does not execute {commands}: {error}")
                time.sleep(0.02)
            except redis.RedisError as error:
                print(f"n{node + 1} left the outcome open of {commands}: {error}", flush=True)
                return [error] * len(commands)

    # Comparison.

    def settle(self, event):
        """Waits until the nodes of each island are linked and equal, then checks their content."""
        self.event = event
        wait_for(self.are_linked, f"the islands are linked after this: {event}")
        for group, island in self.groups:
            prints = lambda: {self.clients[node].execute_command("TOMBOLO", "FINGERPRINT")
                              for node in group}
            wait_for(lambda: len(prints()) == 1, f"the nodes are equal after this: {event}")
            self.check(group, island)
        if len(self.groups) == 1:
            self.clean(*self.groups[0])
        print(f"{event}: {self.commands} commands, {len(self.unclear)} keys unclear", flush=True)

    def are_linked(self):
        def linked(node):
            return {link["peer"] for link in self.nodes.status(node)["links"]}
        return all(linked(node) == {f"n{other + 1}" for other in group if other != node}
                   for group, _ in self.groups for node in group)

    def check(self, group, island):
        """Compares the keys on each node of an island with the expected content."""
        island.now = time.time()
        found = [self.content(node) for node in group]
        for key in KEYS:
            if key in self.unclear or island.is_doubtful(key):
                continue
            shown = [content[key] for content in found]
            if any(other != shown[0] for other in shown):
                raise Wrong(f"{key} differs on the nodes {group}: {shown}\n{self.tell([key])}")
            problem = differs(island, key, *shown[0])
            if problem:
                held = "\n  ".join(map(str, island.held.get(key, [])))
                raise Wrong(f"{key} is {shown[0]}: {problem}\nexpected of\n  {held}\n"
                            f"{self.tell([key])}")
            self.history[key].append(f"{time.time():.3f} {group} hold {shown[0]}")

    def content(self, node):
        """The type, the expiry and the content of each key."""
        try:
            return self.read_content(node)
        except redis.ResponseError:
            # Retry: a string may expire between two reads, and reveal the members that it hid.
            return self.read_content(node)

    def read_content(self, node):
        client = self.clients[node]

        def ask(commands):
            pipeline = client.pipeline(transaction=False)
            for words in commands:
                pipeline.execute_command(*words)
            return pipeline.execute()

        types = ask(["TYPE", key] for key in KEYS)
        expiries = ask(["PEXPIRETIME", key] for key in KEYS)
        held = [(key, type) for key, type in zip(KEYS, types) if type != "none"]
        contents = ask([CONTENTS[type][0], key, *CONTENTS[type][1:]] for key, type in held)
        sizes = ask([SIZES[type], key] for key, type in held)
        contents = {key: (content, size) for (key, _), content, size in zip(held, contents, sizes)}
        return {key: (type, expiry, *contents.get(key, (None, 0)))
                for key, type, expiry in zip(KEYS, types, expiries)}

    def clean(self, group, island):
        """Deletes keys whose content is not known, and keys with entries of two types. The deleted
        data must not reappear."""
        for key in KEYS:
            island.resolve(key)
            types = {entry.type for entry in island.shown(key)}
            if key in self.unclear or island.is_doubtful(key) or len(types) > 1:
                self.send(self.random.choice(group), [["DEL", key]])
                island.held[key] = island.lifetimes(key)
                self.history[key].append(f"{time.time():.3f} DEL")
        self.unclear.clear()

    def tell(self, keys):
        return "\n".join(line for key in keys for line in [f"history of {key}:",
                                                           *self.history[key][-40:]])


def differs(island, key, type, expiry, content, size):
    """Returns the difference between a key's actual and expected content, or None. Where the
    rules allow several outcomes, the model adopts the node's outcome."""
    if type != (island.type_of(key) or "none"):
        return f"it must be a {island.type_of(key)}"
    if type == "none":
        return None
    expiries = {round(when * 1000) if when else -1: when for when in island.expiries(key)}
    if expiry not in expiries:
        return f"it must expire at {island.expiries(key)}"
    island.choose_expiry(key, expiries[expiry])
    pairs = {"string": lambda: {"": content}, "set": lambda: dict.fromkeys(content, ""),
             "list": lambda: in_places(island, key, content)}
    shown = pairs.get(type, lambda: dict(zip(content[::2], content[1::2])))()
    if shown is None or shown.keys() != set(island.members(key, type)):
        return "other members are expected"
    for member, value in shown.items():
        if value not in map(str, island.values(key, type, member)):
            return f"{member} must be {island.values(key, type, member)}"
        island.choose(key, type, member, value)
    if size != (len(content) if type == "string" else len(shown)):
        return f"its size is said to be {size}"
    if type == "list":
        return island.take_order(key, list(shown))
    return None


def in_places(island, key, elements):
    """Maps list elements to their places. Returns None for an unexpected or duplicate element."""
    places = {value: entry.member for entry in island.entries(key, "list")
              for value in [entry.value]}
    if len(set(elements)) < len(elements) or not set(elements) <= places.keys():
        return None
    return {places[element]: element for element in elements}


def run(nodes, random, until):
    """Splits, joins and restarts the nodes while sending commands, up to the deadline `until`."""
    islands = Islands(nodes, random)
    while time.monotonic() < until:
        islands.some_commands()
        count = len(islands.groups)
        fault = random.random()
        if fault < 0.2:
            islands.restart()
        elif count == 1 or fault < 0.5 and count < len(nodes.ports):
            islands.split()
        else:
            islands.meet(random.randrange(2, count + 1))
    islands.meet(len(islands.groups))
