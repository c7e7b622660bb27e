"""Records the requests of Redis clients on all nodes under faults, and checks the history."""

import argparse
import collections
import itertools
import random
import shutil
import tempfile
import threading
import time

from checker import checks, examples, mutants
from checker.cluster import Cluster, spawn
from checker.history import OK, Client, History
from checker.nemesis import CUTS, FAULTS, Nemesis
from checker.tables import Churn
from checker.workloads import WORKLOADS, Queue
from nodes import wait_for

# The rounds of the short run.
SHORT = ["cut-leader", "kill-leader", "pause-leader+clocks", "stop-leader", "lose-disk",
         "replace", "deaf-leader", "link-leader+clock", "kill-all"]


class Run:
    """One cluster, its clients and their history."""

    def __init__(self, options, consistency, title):
        self.options, self.title = options, title
        self.folder = tempfile.mkdtemp(prefix="tombolo-histories-")
        self.cluster = Cluster(options.binary, self.folder, options.port, options.nodes, consistency)
        self.history = History()
        self.nemesis = Nemesis(self.cluster, self.history, random.Random(options.seed))
        self.workloads = [Queue()] if options.jobs else [kind() for kind in WORKLOADS]
        self.has_ended = threading.Event()
        self.churn = Churn(self.cluster.ports, random.Random(options.seed), self.has_ended)
        self.violations = []

    def client(self, node):
        return Client(self.history, node, self.cluster.ports[node])

    def work(self, node, workload, seed):
        """Runs one client. Without a workload it only reads, so no stuck write holds it up."""
        client = self.client(node)
        rng = random.Random(f"{self.options.seed} {node} {seed}")
        try:
            while not self.has_ended.wait(0 if self.options.jobs else 0.03 * rng.random()):
                if workload:
                    workload.step(client, workload.generation(), rng)
                else:
                    chosen = rng.choice(self.workloads)
                    chosen.read(client, chosen.generation())
        except Exception as error:
            self.violations.append(f"a client of n{node + 1} cannot go on: {error!r}")
        client.close()

    def vacuous(self):
        yield from checks.vacuous(self.workloads, self.history)
        if self.cluster.is_strict and not self.churn.dropped_tables:
            yield "the run proves nothing: no table was created and dropped"

    def record(self, inject):
        self.cluster.start_all()
        tasks = self.workloads * 8 if self.options.jobs else self.workloads + [None, None]
        clients = [spawn(self.work, node, workload, seed)
                   for node in self.cluster.all for seed, workload in enumerate(tasks)]
        if self.cluster.is_strict:
            clients.append(spawn(lambda: self.violations.extend(list(self.churn.run()))))
        self.nemesis.wait_for_writes(all, "on every node at the start")
        inject(self)
        # A busy machine gets more time for enough requests.
        limit = time.monotonic() + 60
        while any(self.vacuous()) and time.monotonic() < limit:
            time.sleep(0.2)
        self.has_ended.set()
        for client in clients:
            client.join()
        readers = [self.client(node) for node in self.cluster.all]
        for workload in self.workloads:
            for generation in range(workload.generation() + 1):
                wait_for(lambda: agree([workload.read(it, generation, "final") for it in readers]),
                         f"all nodes hold the same in {workload.name}:{generation}")
        if self.cluster.is_strict:
            wait_for(self.cluster.all_vote, "all nodes vote at the end")
            for status in self.cluster.ask_all():
                self.violations += status["strict"]["alarms"]

    def check(self, inject, promise):
        """Records a history while `inject` runs. Exits unless the history keeps the promise."""
        try:
            try:
                self.record(inject)
            finally:
                self.has_ended.set()
                self.cluster.end(self.cluster.all)
            self.violations += promise(self.workloads, self.history)
            self.violations += self.vacuous()
        except SystemExit as stop:
            self.violations.append(str(stop))
        self.violations += self.cluster.violations
        self.violations += checks.unexpected(self.history)
        for node in self.cluster.all:
            with open(self.cluster.path(node, "log"), errors="replace") as log:
                self.violations += [f"n{node + 1}: {line}" for line in log if "panicked" in line]
        self.report()
        if self.violations:
            self.history.save(f"{self.folder}/history.log")
            print(*(f"VIOLATION {it:.400}" for it in self.violations[:20]), sep="\n")
            raise SystemExit(f"the history, the faults and the logs are in {self.folder}")
        shutil.rmtree(self.folder)

    def report(self):
        counts = collections.Counter(op.outcome for op in self.history.ops)
        print(f"histories: {self.title}, {self.options.nodes} nodes, seed {self.options.seed},",
              f"{self.history.now():.0f} s, {len(self.history.rounds)} rounds of faults; requests:",
              ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items())) + ";",
              f"{len(self.violations)} violations", flush=True)
        # Without a majority, the gap is as long as the round.
        gaps = [f"{name} {seconds:.2f} s" for name, seconds
                in sorted(self.history.longest_gaps().items()) if name in FAULTS and name != "kill-all"]
        if gaps and self.cluster.is_strict:
            print("histories: longest time without a write:", ", ".join(gaps), flush=True)


def agree(reads):
    return all(op.outcome == OK and op.result == reads[0].result for op in reads)


def listed(rounds, seconds):
    def inject(run):
        for faults in rounds:
            run.nemesis.play(faults.split("+"), seconds)
    return inject


def at_random(faults, seconds):
    def inject(run):
        while run.history.now() < seconds:
            run.nemesis.random_round(faults)
            time.sleep(2 * run.nemesis.random.random())
    return inject


def until_jobs_are_claimed(run):
    while run.workloads[0].claimed < run.options.jobs:
        run.nemesis.random_round(CUTS)
        run.nemesis.random_round(["kill", "kill-leader"])
        time.sleep(4)
        run.nemesis.play(["kill-all"], 0)


def until_an_id_is_repeated(run):
    """Partitions the cluster until both sides have written one key. Clients whose requests were in
    flight wait for the heal, so a single partition may leave each key to one side."""
    for _ in range(20):
        run.nemesis.play(["reset-leader"], 0.5)
        ids = [(op.generation, op.result) for op in list(run.history.ops)
               if op.workload == "ids" and op.kind == "incr" and op.outcome == OK]
        if len(set(ids)) < len(ids):
            return


def merged_but_not_strict(workloads, history):
    yield from checks.merged(workloads, history)
    if not any(checks.ordered_while_healthy(workloads, history)):
        yield "both sides of a partition took writes, and the checker finds them linearizable"


def rounds(text):
    for fault in itertools.chain(*(faults.split("+") for faults in text.split(","))):
        if fault not in FAULTS:
            raise argparse.ArgumentTypeError(f"no fault `{fault}`. There are: {', '.join(FAULTS)}")
    return text.split(",")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--nodes", type=int, default=3, choices=[3, 5])
    parser.add_argument("--seed", type=int, default=random.randrange(100_000))
    parser.add_argument("--port", type=int, default=17_700)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--minutes", type=float, default=10, help="time of random faults")
    mode.add_argument("--short", action="store_true", help="a few faults, once each")
    mode.add_argument("--faults", type=rounds, help="these rounds, as in kill-leader,cut+pause")
    mode.add_argument("--jobs", type=int, help="only the queue, until so many jobs are claimed")
    options = parser.parse_args()
    checks.build()
    examples.check()
    if options.faults:
        Run(options, "strict", "strict").check(listed(options.faults, 3), checks.strict)
    elif options.jobs:
        Run(options, "strict", f"{options.jobs} jobs").check(until_jobs_are_claimed, checks.strict)
    elif options.short:
        # The mutants run seldom, so this notices when the code changes under them.
        for mutant in mutants.MUTANTS:
            mutant.original()
        Run(options, "strict", "strict").check(listed(SHORT, 0.5), checks.strict)
        Run(options, "ordered", "ordered").check(listed([], 0), checks.ordered_while_healthy)
        Run(options, "ordered", "ordered in a split").check(
            until_an_id_is_repeated, merged_but_not_strict)
    else:
        seconds = 60 * options.minutes
        Run(options, "strict", "strict").check(at_random(FAULTS, 0.8 * seconds), checks.strict)
        Run(options, "ordered", "ordered").check(
            lambda run: time.sleep(0.05 * seconds), checks.ordered_while_healthy)
        Run(options, "ordered", "ordered in splits").check(
            at_random(CUTS, 0.15 * seconds), checks.merged)


if __name__ == "__main__":
    main()
