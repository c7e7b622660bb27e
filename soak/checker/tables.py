"""An operator who creates, fills and drops a strict table again and again, through any node."""

import itertools

from .history import OK, REFUSED, Client, History


class Churn:
    def __init__(self, ports, rng, has_ended):
        # A lagging node may reply that the table does not exist. Only this client allows that.
        history = History()
        self.clients = [Client(history, node, port) for node, port in enumerate(ports)]
        self.rng, self.has_ended = rng, has_ended
        # Number of tables that have taken a write, and were dropped.
        self.dropped_tables = 0

    def ask(self, command):
        client = self.rng.choice(self.clients)
        op = client.ask("tables", 0, "change", None, command)
        # The connection may have selected the table that is dropped next.
        client.close()
        return op

    def insist(self, *command):
        """Repeats a command while it is refused. Returns true if it was acknowledged."""
        while (outcome := self.ask(command).outcome) == REFUSED and not self.has_ended.is_set():
            pass
        return outcome == OK

    def run(self):
        """Yields the violations. A name is used again only while its history is certain."""
        for name in (f"churn{number}" for number in itertools.count()):
            while self.insist("TOMBOLO", "CREATE", name, "CONSISTENCY", "strict"):
                counted = yield from self.count(name)
                if not self.insist("TOMBOLO", "DROP", name):
                    break
                self.dropped_tables += counted > 0
                if self.has_ended.wait(0.5):
                    return
            if self.has_ended.wait(0.5):
                return

    def count(self, name):
        """Checks that a new table counts from 1, and loses no count. Returns the last one."""
        last = tries = 0
        for _ in range(8):
            client = self.rng.choice(self.clients)
            if client.ask("tables", 0, "select", None, ["SELECT", name]).outcome != OK:
                continue
            op = client.ask("tables", 0, "incr", None, ["INCR", "count"])
            tries += op.outcome != REFUSED
            if op.outcome == OK:
                if not last < op.result <= tries:
                    yield f"{name} counts {op.result} after {last}, and {tries} increments"
                last = op.result
        return last
