"""A constant load on three nodes for a long time. Memory and processor time must not grow.

Each round restarts the leader n1, alternately by a clean stop and by a kill. In the middle rounds
n2 is dead. Only two of those rounds have a restart, because every restart adds counter shards, which
are not compacted while a node is down. The client talks to n3, which runs throughout.
"""

import argparse
import concurrent.futures
import os
import pathlib
import statistics
import sys
import tempfile
import time

import redis

from nodes import Nodes, processor_time, wait_for
from shop import Shop

BASE = int(os.environ.get("PORTS", "8600"))
LEADER, DOOMED, SURVIVOR = range(3)
MEASURED = {"n1": LEADER, "n3": SURVIVOR}
# Parts of the run: the rounds in which n2 is dead, and the windows of rounds that are compared.
DEAD = (0.3, 0.75)
START = (0.1, 0.3)
WHILE_DEAD, END = (0.6, 0.75), (0.85, 1)
USED, RESIDENT, TIME = "used memory, MiB", "resident memory, MiB", "processor time per command, µs"
# A figure is flat if it stays below its start times the factor, plus the margin.
FLAT = {USED: (1.2, 1), RESIDENT: (1.2, 8), TIME: (1.5, 0)}
# Memory in MiB that a dead node may keep from being freed (docs/reference/data-types.md): 2 of
# garbage, and 3 of remembered deletes.
WAITING = 5
# The client does the same work in every round, so its processor time shows the machine's speed.
CLIENT = (TIME, "client")
COLOURS = {"n1": "#d55e00", "n3": "#0072b2", "client": "#888"}


def rounds_of(part, count):
    return range(round(part[0] * count), round(part[1] * count))


def disturb(nodes, number, count):
    """Causes the faults of one round, and waits until n1 leads again."""
    dead = rounds_of(DEAD, count)
    if number == dead.start:
        nodes.kill(DOOMED)
    if number == dead.stop:
        nodes.start(DOOMED)
        wait_for(lambda: nodes.ready(DOOMED), "n2 is back")
    if number in dead[2:]:
        return
    if number % 2:
        nodes.kill(LEADER)
    else:
        nodes.processes[LEADER].terminate()
        nodes.processes[LEADER].wait()
    nodes.start(LEADER)
    wait_for(lambda: nodes.ready(LEADER) and nodes.status(SURVIVOR)["leader"] == "n1", "n1 leads")


def measure(nodes, shop, seconds):
    """Runs the load. Returns the figures by their title and process."""
    def times():
        of_nodes = {name: processor_time(nodes.processes[node]) for name, node in MEASURED.items()}
        return of_nodes | {"client": time.thread_time()}

    before, commands = times(), shop.commands
    shop.run_until(time.monotonic() + seconds)
    figures = {(TIME, name): (spent - before[name]) * 1e6 / (shop.commands - commands)
               for name, spent in times().items()}
    for name, node in MEASURED.items():
        with redis.Redis(port=nodes.ports[node]) as client:
            memory = client.info("memory")
        figures[USED, name] = memory["used_memory"] / 2**20
        figures[RESIDENT, name] = memory["used_memory_rss"] / 2**20
    return figures


def run(nodes, seconds):
    """Plays all rounds, and checks the totals on every node. Returns the figures of each round."""
    count = min(60, int(seconds / 6))
    shop, rounds, begun = Shop(nodes.ports[SURVIVOR]), [], time.monotonic()
    for number in range(count):
        unanswered = shop.unanswered
        with concurrent.futures.ThreadPoolExecutor() as pool:
            faults = pool.submit(disturb, nodes, number, count)
            shop.run_while(lambda: not faults.done())
            faults.result()
        half = seconds / count / 2
        # The work that follows a restart is not measured.
        shop.run_until(max(begun + (2 * number + 1) * half, time.monotonic() + 1))
        rounds.append(measure(nodes, shop, half))
        print(f"round {number + 1} of {count}:", *(
            f"{name} {rounds[-1][USED, name]:.1f} MiB used, {rounds[-1][RESIDENT, name]:.0f} "
            f"resident, {rounds[-1][TIME, name]:.1f} µs;" for name in MEASURED),
            f"{shop.unanswered - unanswered} calls unanswered", flush=True)
    wait_for(nodes.is_healthy, "the cluster is healthy")
    for port in nodes.ports:
        shop.check_totals(redis.Redis(port=port, protocol=2, decode_responses=True))
    print(f"{shop.commands} commands; all results are right")
    return rounds


def report_trends(rounds):
    """Prints how each figure has changed. Returns true if all are flat."""
    def median(figure, part):
        return statistics.median(rounds[number][figure] for number in rounds_of(part, len(rounds)))

    are_flat = True
    for title, (factor, margin) in FLAT.items():
        for name in MEASURED:
            start = median((title, name), START)
            for when, part in [("with a dead node", WHILE_DEAD), ("at the end", END)]:
                slowdown = median(CLIENT, part) / median(CLIENT, START) if title == TIME else 1
                waiting = WAITING if title != TIME and part == WHILE_DEAD else 0
                limit = start * factor * max(1, slowdown) + margin + waiting
                later = median((title, name), part)
                are_flat &= later <= limit
                print(f"{'flat ' if later <= limit else 'GROWS'} {name} {title}: {start:.1f} at "
                      f"the start, {later:.1f} {when} (limit {limit:.1f})")
    return are_flat


def plot(rounds):
    """Returns an SVG picture with one chart for each figure."""
    def x(number):
        return 60 + 720 * number / len(rounds)

    dead = rounds_of(DEAD, len(rounds))
    shapes = ['<rect width="100%" height="100%" fill="white"/>']
    for chart, title in enumerate(FLAT):
        lines = {name: [figures[title, name] for figures in rounds]
                 for name in COLOURS if (title, name) in rounds[0]}
        top, highest = 40 + 200 * chart, max(map(max, lines.values()))
        shapes.append(f'''<text x="60" y="{top - 12}" font-weight="bold">{title}</text>
            <rect x="{x(dead.start)}" y="{top}" width="{x(dead.stop) - x(dead.start)}" height="140"
                fill="#eee"/>
            <path d="M60 {top}v140h720" fill="none" stroke="black"/>
            <text x="54" y="{top + 4}" text-anchor="end">{highest:.1f}</text>
            <text x="54" y="{top + 144}" text-anchor="end">0</text>
            <text x="{x(dead.start)}" y="{top + 156}">n2 is dead</text>
            <text x="780" y="{top + 156}" text-anchor="end">{len(rounds)} rounds</text>''')
        for place, (name, values) in enumerate(lines.items()):
            points = " ".join(f"{x(number + 0.5):.0f},{top + 140 * (1 - value / highest):.0f}"
                              for number, value in enumerate(values))
            shapes.append(f'''<polyline points="{points}" fill="none" stroke="{COLOURS[name]}"/>
                <text x="{660 + 40 * place}" y="{top - 12}" fill="{COLOURS[name]}">{name}</text>''')
    return ('<svg xmlns="http://www.w3.org/2000/svg" width="800" height="620" font-size="13" '
            f'font-family="sans-serif">{"".join(shapes)}</svg>\n')


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, required=True)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--plot", type=pathlib.Path, required=True)
    options = parser.parse_args()
    if options.minutes < 2:
        parser.error("a run of less than 2 minutes has too few rounds to compare")
    with tempfile.TemporaryDirectory(prefix="tombolo-long-") as folder:
        nodes = Nodes(options.binary, folder, BASE)
        try:
            nodes.start_all()
            rounds = run(nodes, options.minutes * 60)
        finally:
            nodes.stop()
    options.plot.write_text(plot(rounds), encoding="utf-8")
    print(f"the plot is in {options.plot}")
    sys.exit(0 if report_trends(rounds) else "memory or processor time grows")


if __name__ == "__main__":
    main()
