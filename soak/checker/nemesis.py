"""Injects faults. A round injects one or several while the clients run, and then repairs them."""

import shutil
import signal
import time

from nodes import wait_for

from .cluster import RESET, SILENT

# Faults that affect one node. With the ending `-leader` that is the leader, else any node.
LOSSES = ["lose-disk", "replace"]
OF_ONE = LOSSES + ["kill", "stop", "pause", "clock", "cut", "reset", "deaf", "mute", "link"]
FAULTS = [fault + ending for fault in OF_ONE for ending in ["", "-leader"]]
FAULTS += ["kill-all", "restart-others", "clocks", "halves", "bridge"]
CUTS = [fault for fault in FAULTS if fault.removesuffix("-leader") in
        ["cut", "reset", "deaf", "mute", "link", "halves", "bridge"]]


class Nemesis:
    def __init__(self, cluster, history, random):
        self.cluster, self.history, self.random = cluster, history, random
        # Seconds by which all clocks are ahead.
        self.ahead = 0
        # Names of the nodes that were replaced, but not yet removed from the cluster.
        self.replaced = []

    def random_round(self, faults):
        """Plays one fault, or two at once. Some rounds are shorter than an election."""
        chosen = self.random.sample(faults, self.random.choice([1, 1, 2]))
        self.play(chosen, self.random.choice([0.3, 2, 6]) * self.random.random(),
                  must_go_on=self.random.random() < 0.7)

    def play(self, faults, seconds, must_go_on=True):
        """Injects the faults for `seconds`. With `must_go_on`, a single fault first lasts until the
        nodes that must still take writes have taken one."""
        cluster = self.cluster
        # A group survives one lost disk at a time. So two such faults hit the same node.
        losses = [fault for fault in faults if fault.removesuffix("-leader") in LOSSES]
        if losses:
            wait_for(cluster.all_vote, "all nodes vote")
        leader = cluster.leader()
        start = self.history.now()
        victims = {fault: leader if fault.endswith("-leader") else self.random.choice(cluster.all)
                   for fault in faults}
        if len(losses) > 1:
            victims.update(dict.fromkeys(losses, leader))
        name = "+".join(faults)
        with open(f"{cluster.folder}/faults.log", "a") as log:
            print(f"{start:.4f} s, {time.strftime('%X', time.gmtime())} UTC: leader n{leader + 1},",
                  *(f"{fault} n{node + 1}" for fault, node in victims.items()), file=log)
        for fault, node in victims.items():
            getattr(self, fault.removesuffix("-leader").replace("-", "_"))(node)
        if must_go_on and len(faults) == 1 and name != "kill-all":
            # In an ordered table, each side of a partition keeps taking writes.
            self.wait_for_writes(any if cluster.is_strict else all, f"during {name}")
        time.sleep(seconds)
        self.repair()
        self.wait_for_writes(all, f"on every node after {name}")
        while self.replaced:
            old = self.replaced.pop()
            wait_for(lambda: cluster.remove(old), f"the removal of {old}")
        self.history.rounds.append((start, self.history.now(), name))

    def wait_for_writes(self, quantifier, when):
        since = self.history.now()
        wait_for(lambda: quantifier(self.history.served[node] > since for node in self.cluster.all),
                 f"a write {when}")

    def repair(self):
        cluster = self.cluster
        cluster.cuts.clear()
        for node in cluster.all:
            cluster.set_clock(node, self.ahead)
            cluster.send(node, signal.SIGCONT)
            if node not in cluster.proxies:
                cluster.start(node)

    def others(self, node):
        """Returns the other nodes, in a random order."""
        others = [other for other in self.cluster.all if other != node]
        return self.random.sample(others, len(others))

    def separate(self, ones, others, how=SILENT):
        for one in ones:
            for other in others:
                self.cluster.cuts.update({(one, other): how, (other, one): how})

    # The faults.

    def kill(self, node):
        self.cluster.end([node])

    def kill_all(self, _):
        self.cluster.end(self.cluster.all)

    def restart_others(self, node):
        """Kills all other nodes, and starts them again while this node is unresponsive."""
        self.pause(node)
        self.cluster.end(self.others(node))
        for other in self.others(node):
            self.cluster.start(other)

    def stop(self, node):
        self.cluster.end([node], signal.SIGTERM)

    def lose_disk(self, node):
        self.kill(node)
        shutil.rmtree(self.cluster.path(node, "data"), ignore_errors=True)

    def replace(self, node):
        """Puts an empty machine with another name in the place of a node."""
        self.lose_disk(node)
        self.replaced.append(self.cluster.rename(node))

    def pause(self, node):
        self.cluster.send(node, signal.SIGSTOP)

    def clock(self, node):
        """Sets one clock wrong, until the round ends."""
        self.cluster.set_clock(node, self.ahead + self.random.choice([-3600, -5, 5, 3600]))

    def clocks(self, _):
        """Moves all clocks for good. Only this moves the time that the cluster follows."""
        self.ahead += self.random.choice([-2, 2, 3600])
        for node in self.cluster.all:
            self.cluster.set_clock(node, self.ahead)

    def cut(self, node):
        self.separate([node], self.others(node))

    def reset(self, node):
        """Cuts a node off as a firewall does that rejects connections."""
        self.separate([node], self.others(node), RESET)

    def deaf(self, node):
        self.cluster.cuts.update({(other, node): SILENT for other in self.others(node)})

    def mute(self, node):
        self.cluster.cuts.update({(node, other): SILENT for other in self.others(node)})

    def link(self, node):
        self.separate([node], self.others(node)[:1])

    def halves(self, node):
        """Cuts off the largest minority."""
        nodes = [node] + self.others(node)
        self.separate(nodes[:len(nodes) // 2], nodes[len(nodes) // 2:])

    def bridge(self, node):
        """Splits the others into two halves, which both still reach this node."""
        nodes = self.others(node)
        self.separate(nodes[:len(nodes) // 2], nodes[len(nodes) // 2:])
