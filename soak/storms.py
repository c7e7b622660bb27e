"""Clients write on all nodes while nodes are killed and cut off. The data is checked after each
fault. A command that got no reply may or may not have been executed.
"""

import collections
import random
import threading
import time

import redis
from redis.exceptions import BusyLoadingError, TryAgainError

from clients import Wrong, connect
from nodes import wait_for

CLIENTS = 24
# Commands that increase a number by one, each with the one that reads it.
INCREMENTS = {("INCR", "likes"): ("GET", "likes"),
              ("HINCRBY", "page", "likes", 1): ("HGET", "page", "likes"),
              ("ZINCRBY", "board", 1, "likes"): ("ZSCORE", "board", "likes")}


class Storm:
    def __init__(self, nodes):
        self.nodes = nodes
        self.lock = threading.Lock()
        # Increments of this round by their command, with a reply and without.
        self.counted, self.uncounted = collections.Counter(), collections.Counter()
        # The numbers at the end of the last round, by the command that reads them.
        self.before = collections.Counter()
        # Elements of the queue: those that must be in it, those that may be, and each reply to a pop
        # with the round that it came in.
        self.pushed, self.perhaps_pushed = set(), set()
        self.popped, self.unclear_pops = collections.defaultdict(list), 0
        self.round, self.splits = 0, set()
        self.problem, self.is_over, self.paused = None, False, threading.Event()
        self.idle = [False] * CLIENTS
        for number in range(CLIENTS):
            threading.Thread(target=self.run_client, args=(number,), daemon=True).start()

    def run_client(self, number):
        clients = [connect(port) for port in self.nodes.ports]
        others = [self.produce, self.consume, self.transfer, self.audit]
        act = others[number] if number < len(others) else self.increase
        while not self.problem and not self.is_over:
            self.idle[number] = self.paused.is_set()
            alive = [node for node, is_alive in enumerate(self.nodes.alive) if is_alive]
            if self.idle[number] or not alive:
                time.sleep(0.005)
                continue
            try:
                act(clients[random.choice(alive)])
            except (TryAgainError, BusyLoadingError):
                # The command was not executed.
                time.sleep(0.01)
            except Wrong as problem:
                self.problem = problem

    def increase(self, client):
        command = random.choice(list(INCREMENTS))
        count = self.counted
        try:
            client.execute_command(*command)
        except (TryAgainError, BusyLoadingError):
            raise
        except redis.RedisError:
            count = self.uncounted
        with self.lock:
            count[command] += 1

    def produce(self, client):
        element = f"{time.time_ns()}-{random.randrange(1000)}"
        self.perhaps_pushed.add(element)
        try:
            client.execute_command("RPUSH", "queue", element)
            self.pushed.add(element)
        except redis.RedisError:
            time.sleep(0.01)

    def consume(self, client):
        try:
            found = client.execute_command("BLPOP", "queue", 1)
        except (TryAgainError, BusyLoadingError):
            raise
        except redis.RedisError:
            self.unclear_pops += 1
            return
        if found:
            self.popped[found[1]].append(self.round)

    def transfer(self, client):
        """Moves an amount from one account to the other."""
        amount = random.randrange(1, 100)
        pipeline = client.pipeline(transaction=True)
        pipeline.execute_command("DECRBY", "account:1", amount)
        pipeline.execute_command("INCRBY", "account:2", amount)
        try:
            pipeline.execute()
        except redis.RedisError:
            time.sleep(0.01)

    def audit(self, client):
        """Checks that readers never see a partial transfer."""
        try:
            found = client.execute_command("MGET", "account:1", "account:2")
        except redis.RedisError:
            return
        if sum(int(amount or 0) for amount in found):
            raise Wrong(f"the accounts hold {found}, a part of a transfer")

    def check(self, fault):
        self.paused.set()
        wait_for(lambda: all(self.idle) or self.problem, f"the clients pause after {fault}")
        wait_for(self.nodes.is_healthy, f"the cluster is healthy after {fault}")
        clients = [connect(port) for port in self.nodes.ports]
        prints = lambda: {client.execute_command("TOMBOLO", "FINGERPRINT") for client in clients}
        wait_for(lambda: len(prints()) == 1, f"the nodes are equal after {fault}")
        problems = [self.problem] if self.problem else []
        for client in clients:
            problems += [*self.check_numbers(client), *self.check_queue(client)]
        if problems:
            raise Wrong(f"after {fault}:\n" + "\n".join(map(str, problems)))
        print(f"{fault}: {sum(self.counted.values())} increments, "
              f"{sum(self.uncounted.values())} without a reply, {len(self.popped)} elements taken",
              flush=True)
        self.counted.clear()
        self.uncounted.clear()
        for read in INCREMENTS.values():
            self.before[read] = int(clients[0].execute_command(*read) or 0)
        self.round += 1
        self.paused.clear()

    def check_numbers(self, client):
        for command, read in INCREMENTS.items():
            found = int(client.execute_command(*read) or 0) - self.before[read]
            least, most = self.counted[command], self.counted[command] + self.uncounted[command]
            if not least <= found <= most:
                yield f"{read} has grown by {found}, and must by {least} to {most}"

    def check_queue(self, client):
        queued = client.execute_command("LRANGE", "queue", 0, -1)
        if len(set(queued)) < len(queued) or not set(queued) <= self.perhaps_pushed:
            yield "the queue has elements twice, or some that nobody has pushed"
        if back := set(queued) & self.popped.keys():
            yield f"elements are in the queue again after they were taken: {back}"
        lost = self.pushed - self.popped.keys() - set(queued)
        if len(lost) > self.unclear_pops:
            yield f"{len(lost)} elements are lost, and {self.unclear_pops} pops got no reply"
        for element, rounds in self.popped.items():
            if len(rounds) > 1 and not self.splits & set(rounds):
                yield f"{element} was taken {len(rounds)} times without a partition"


def run(nodes, chance, until):
    storm = Storm(nodes)
    while time.monotonic() < until:
        time.sleep(1)
        victim = chance.randrange(len(nodes.ports))
        if chance.random() < 0.5:
            nodes.kill(victim)
            time.sleep(chance.random())
            nodes.start(victim)
            wait_for(lambda: nodes.ready(victim), "the restarted node is ready")
            nodes.alive[victim] = True
            storm.check(f"n{victim + 1} was killed")
        else:
            storm.splits.add(storm.round)
            others = [other for other in range(len(nodes.ports)) if other != victim]
            for other in others:
                nodes.cut(victim, other)
            time.sleep(1)
            for node in range(len(nodes.ports)):
                nodes.heal(node)
            storm.check(f"n{victim + 1} was cut off")
    storm.is_over = True
