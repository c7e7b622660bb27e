"""What the clients do, and what their histories must satisfy.

Each workload's `check` takes the requests to one set of keys. It yields a text for each violation
that it sees itself, and `Transaction`s on a few numbers, which must be linearizable together.
`check_merged` yields the violations of what an ordered table promises after a partition.
"""

import collections
import dataclasses
import itertools
import math
import time

from .history import OK, REFUSED, UNKNOWN, Op


@dataclasses.dataclass
class Transaction:
    """The effect of a request. Each step is a cell, the value that it must hold, and its new value.
    Either value may be `None`. All cells begin at 0."""
    op: Op
    steps: list


def select(ops, outcome, *kinds):
    return [op for op in ops if op.outcome == outcome and op.kind in kinds]


def final_result(ops):
    return select(ops, OK, "final")[-1].result


def multi(*commands):
    return [["MULTI"], *commands, ["EXEC"]]


def explain(numbers, highest, ops, kind):
    """Pairs the numbers up to `highest` that nobody was given with requests that may have taken
    them. The earliest calls get the lowest numbers, which is the choice most likely to be legal.
    Numbers that are left over make the history illegal."""
    missing = (number for number in range(1, highest + 1) if number not in numbers)
    return list(zip(sorted(select(ops, UNKNOWN, kind), key=lambda op: op.call), missing))


class Workload:
    # The kinds of request that must succeed now and then. Otherwise a run proves nothing.
    needs = ()
    # Number of acknowledged requests after which new keys are taken. Short histories check fast.
    length = 1000

    def __init__(self):
        self.name = type(self).__name__.lower()
        self.unique = itertools.count(1)
        self.acknowledged = 0

    def generation(self):
        return int(self.acknowledged // self.length)

    def keys(self, generation, count):
        return [f"{self.name}:{generation}:{index}" for index in range(count)]

    def ask(self, client, generation, kind, argument, *commands):
        op = client.ask(self.name, generation, kind, argument, *commands)
        self.acknowledged += op.outcome == OK and kind != "final"
        return op

    def read(self, client, generation, kind="read"):
        """Reads all keys of a generation at once."""
        return self.ask(client, generation, kind, None, ["MGET", *self.keys(generation, 3)])

    def has_succeeded(self, op):
        return op.outcome == OK

    def check_merged(self, ops):
        return []


class Ids(Workload):
    """A counter that gives out each number once, in the order of time."""
    needs = ("incr", "read")

    def step(self, client, generation, random):
        self.ask(client, generation, "incr", None, ["INCR", *self.keys(generation, 1)])

    def check(self, ops, jumps):
        given = [(op, op.result) for op in select(ops, OK, "incr")]
        reads = [(op, op.result[0] or 0) for op in select(ops, OK, "read", "final")]
        highest = max(number for _, number in given + reads)
        for op, number in given + explain({number for _, number in given}, highest, ops, "incr"):
            yield Transaction(op, [(0, number - 1, number)])
        for op, number in reads:
            yield Transaction(op, [(0, number, None)])

    def check_merged(self, ops):
        least = len(select(ops, OK, "incr"))
        most = least + len(select(ops, UNKNOWN, "incr"))
        total = final_result(ops)[0] or 0
        if not least <= total <= most:
            yield f"{least} to {most} increments add up to {total}"


class Register(Workload):
    """One key that is read, set, and swapped by a script or under WATCH. No value is used twice."""
    needs = ("read", "set", "script", "watch")
    SWAP = """local old = tonumber(redis.call('GET', KEYS[1]) or 0)
        if old == tonumber(ARGV[1]) then redis.call('SET', KEYS[1], ARGV[2]) end return old"""

    def step(self, client, generation, random):
        keys = self.keys(generation, 1)
        kind = random.choice(["set", "script", "watch"])
        new = next(self.unique)
        if kind == "set":
            return self.ask(client, generation, kind, (None, new), ["SET", *keys, new])
        watch = [["WATCH", *keys]] * (kind == "watch")
        seen = self.ask(client, generation, "read", None, *watch, ["MGET", *keys])
        if seen.outcome == OK:
            old = seen.result[0] or 0
            swap = multi(["SET", *keys, new]) if watch else [["EVAL", self.SWAP, 1, *keys, old, new]]
            self.ask(client, generation, kind, (old, new), *swap)

    def has_succeeded(self, op):
        if op.outcome == OK and op.kind == "script":
            return op.result == op.argument[0]
        return op.outcome == OK and op.result is not None

    def check(self, ops, jumps):
        found = [(op, op.result[0] or 0) for op in select(ops, OK, "read", "final")]
        found += [(op, op.result) for op in select(ops, OK, "script") if not self.has_succeeded(op)]
        for op, value in found:
            yield Transaction(op, [(0, value, None)])
        # A write of unknown outcome whose value nobody saw makes no difference.
        seen = {value for _, value in found}
        for op in ops:
            if not op.is_read() and (
                    self.has_succeeded(op) or op.outcome == UNKNOWN and op.argument[1] in seen):
                yield Transaction(op, [(0, *op.argument)])


class Locks(Workload):
    """A lock that expires. Each holder gets the next fencing token, which the lock's key holds."""
    needs = ("acquire", "release", "read")
    lease = 0.4
    # Share of the holders that release the lock. The others let it expire.
    releases = 0.95
    ACQUIRE = """local token = (redis.call('GET', KEYS[2]) or 0) + 1
        if redis.call('SET', KEYS[1], token, 'NX', 'PX', ARGV[1]) then
            return redis.call('INCR', KEYS[2]) end
        return -redis.call('GET', KEYS[1])"""
    RELEASE = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1]) or 0"
    HOLDER, TOKEN = 0, 1

    def step(self, client, generation, random):
        keys = self.keys(generation, 2)
        op = self.ask(client, generation, "acquire", None,
                      ["EVAL", self.ACQUIRE, 2, *keys, int(1000 * self.lease)])
        if self.has_succeeded(op) and random.random() < self.releases:
            self.ask(client, generation, "release", op.result,
                     ["EVAL", self.RELEASE, 1, keys[0], op.result])

    def has_succeeded(self, op):
        return op.outcome == OK and (op.is_read() or op.result > 0)

    def check(self, ops, jumps):
        given = [(op, op.result) for op in select(ops, OK, "acquire") if op.result > 0]
        refused = [(op, -op.result) for op in select(ops, OK, "acquire") if op.result < 0]
        reads = [(op, op.result[1] or 0) for op in select(ops, OK, "read", "final")]
        highest = max(token for _, token in given + refused + reads)
        for op, holder in refused:
            yield Transaction(op, [(self.HOLDER, holder, None)])
        for op, token in reads:
            yield Transaction(op, [(self.HOLDER, op.result[0] or 0, None), (self.TOKEN, token, None)])
        releases = {op.argument: op for op in ops if op.kind == "release"}
        for op, token in given + explain({token for _, token in given}, highest, ops, "acquire"):
            yield Transaction(op, [(self.HOLDER, 0, token), (self.TOKEN, token - 1, token)])
            yield Transaction(self.ending(op, releases.get(token), jumps), [(self.HOLDER, token, 0)])

    def ending(self, acquire, release, jumps):
        """Returns the request that has freed a lock, or one that stands for its expiry."""
        if release and self.has_succeeded(release):
            return release
        # The clocks of the nodes differ a little. Around a jump, a lock may expire at any time.
        has_jumped = any(start - self.lease < acquire.call < end + 10 for start, end in jumps)
        earliest = acquire.call + (0 if has_jumped else self.lease / 2)
        if release and release.outcome == UNKNOWN:
            earliest = min(earliest, release.call)
        return dataclasses.replace(acquire, kind="expiry", call=earliest, outcome=UNKNOWN)


class Expiry(Locks):
    """A key that is set again whenever it has expired. Once gone, a value is never seen again."""
    needs = ("acquire", "read")
    lease = 0.1
    releases = 0

    def step(self, client, generation, random):
        # Mostly reads, so that some of them find the key gone.
        if random.random() < 0.8:
            return self.read(client, generation)
        super().step(client, generation, random)


class Transfers(Workload):
    """Three accounts that begin at 0. Their total stays 0, and none is overdrawn beyond a limit."""
    needs = ("script", "watch", "read")
    LIMIT = 20
    MOVE = f"""if (redis.call('GET', KEYS[1]) or 0) - ARGV[1] < -{LIMIT} then return false end
        return {{redis.call('DECRBY', KEYS[1], ARGV[1]), redis.call('INCRBY', KEYS[2], ARGV[1])}}"""

    def step(self, client, generation, random):
        keys = self.keys(generation, 3)
        payer, payee = random.sample(keys, 2)
        amount = random.randint(1, self.LIMIT)
        argument = (payer, payee, amount)
        if random.random() < 0.5:
            self.ask(client, generation, "script", argument, ["EVAL", self.MOVE, 2, *argument])
            return self.ask(client, generation, "read", None, *multi(*(["GET", key] for key in keys)))
        seen = self.ask(client, generation, "read", None,
                        ["UNWATCH"], ["WATCH", payer], ["MGET", *keys])
        if seen.outcome == OK and (seen.result[keys.index(payer)] or 0) - amount >= -self.LIMIT:
            self.ask(client, generation, "watch", argument,
                     *multi(["DECRBY", payer, amount], ["INCRBY", payee, amount]))

    def has_succeeded(self, op):
        return op.outcome == OK and op.result is not None

    def check(self, ops, jumps):
        for op in filter(self.has_succeeded, ops):
            balances = [balance or 0 for balance in op.result]
            if min(balances) < -self.LIMIT:
                yield f"an account is overdrawn: {op}"
            if op.is_read() and sum(balances):
                yield f"the total has changed: {op}"

    def check_merged(self, ops):
        if sum(balance or 0 for balance in final_result(ops)):
            yield f"the total has changed: {final_result(ops)}"


class Appends(Workload):
    """Transactions that read and extend three lists. The final lists give the order of the appends,
    so a list's length stands for its content."""
    needs = ("append", "read")
    length = 200

    def step(self, client, generation, random):
        keys = self.keys(generation, 3)
        # Each part is a list, and the element to append or `None` for a read.
        parts = [(random.randrange(3), next(self.unique))]
        parts += [(random.randrange(3), random.choice([None, next(self.unique)]))
                  for _ in range(random.randrange(4))]
        random.shuffle(parts)
        self.ask(client, generation, "append", parts, *self.commands(keys, parts))

    def read(self, client, generation, kind="read"):
        parts = [(index, None) for index in range(3)]
        return self.ask(client, generation, kind, parts,
                        *self.commands(self.keys(generation, 3), parts))

    def commands(self, keys, parts):
        return multi(*(["RPUSH", keys[index], element] if element else ["LRANGE", keys[index], 0, -1]
                       for index, element in parts))

    def check(self, ops, jumps):
        lists = final_result(ops)
        places = {element: place for elements in lists for place, element in enumerate(elements)}
        yield from self.check_merged(ops)
        for op in ops:
            if op.outcome == UNKNOWN and any(element in places for _, element in op.argument):
                yield Transaction(op, [(index, places[element], places[element] + 1)
                                       for index, element in op.argument if element in places])
            if op.outcome != OK:
                continue
            steps = []
            for (index, element), result in zip(op.argument, op.result):
                if element and places.get(element) != result - 1:
                    yield f"{element} is not where it was appended: {op}"
                if not element and result != lists[index][:len(result)]:
                    yield f"list {index} did not keep what was read: {op}"
                steps.append((index, result - 1, result) if element else (index, len(result), None))
            yield Transaction(op, steps)

    def check_merged(self, ops):
        copies = collections.Counter((index, element) for index, elements
                                     in enumerate(final_result(ops)) for element in elements)
        for op in ops:
            counts = {copies[part] for part in op.argument if part[1]}
            if counts and counts not in {OK: [{1}], REFUSED: [{0}]}.get(op.outcome, [{0}, {1}]):
                yield f"the lists have {counts} copies of the elements of {op}"


class Queue(Workload):
    """Jobs that are pushed, and claimed by moving them to a second list. So a job whose claim has
    an unknown outcome can be told from one that is lost."""
    needs = ("push", "claim")
    length = math.inf

    def __init__(self):
        super().__init__()
        self.claimed = 0

    def step(self, client, generation, random):
        waiting, taken = self.keys(generation, 2)
        job = next(self.unique)
        self.ask(client, generation, "push", job, ["RPUSH", waiting, job])
        move = [waiting, taken, "LEFT", "RIGHT"]
        # More claims than pushes, so that some find the queue empty and block.
        for _ in range(1 + (random.random() < 0.02)):
            command = random.choice([["LMOVE", *move], ["BLMOVE", *move, 0.1]])
            has_claimed = self.has_succeeded(self.ask(client, generation, "claim", None, command))
            self.claimed += has_claimed

    def read(self, client, generation, kind="read"):
        # The lists are long, so they are read only at the end.
        if kind == "final":
            return self.ask(client, generation, kind, None,
                            *multi(*(["LRANGE", key, 0, -1] for key in self.keys(generation, 2))))

    def has_succeeded(self, op):
        return op.outcome == OK and op.result is not None

    def check(self, ops, jumps):
        yield from self.check_merged(ops)
        waiting, taken = final_result(ops)
        claims = [op for op in select(ops, OK, "claim") if op.result]
        claimed = [op.result for op in claims]
        for what, jobs in [("was claimed", claimed), ("is in the lists", taken + waiting)]:
            for job, count in collections.Counter(jobs).items():
                if count > 1:
                    yield f"job {job} {what} {count} times"
        for job in set(claimed) - set(taken):
            yield f"the claim of job {job} was undone"
        unclaimed = len(set(taken) - set(claimed))
        if unclaimed > len(select(ops, UNKNOWN, "claim")):
            yield f"{unclaimed} jobs were taken for nobody, more than there are unknown claims"
        pushes = {op.argument: op for op in ops if op.kind == "push"}
        for by_job in [pushes, {op.result: op for op in claims}]:
            latest = 0
            for op in (by_job[job] for job in taken + waiting if job in by_job):
                if op.deadline() < latest:
                    yield f"a later request has overtaken {op}"
                latest = max(latest, op.call)

    def check_merged(self, ops):
        jobs = set(itertools.chain(*final_result(ops)))
        pushed = {op.argument for op in select(ops, OK, "push")}
        for job in pushed - jobs:
            yield f"job {job} is lost"
        for job in jobs - pushed - {op.argument for op in select(ops, UNKNOWN, "push")}:
            yield f"job {job} is there, although its push was refused"


class Types(Workload):
    """Numbers that are added to keys of every type, and removed. It needs `LIBRARY`."""
    length = 300
    LIBRARY = """#!lua name=types
        redis.register_function('deliver', function(keys, args)
            redis.pcall('XGROUP', 'CREATE', keys[1], 'g', 0, 'MKSTREAM')
            redis.call('XADD', keys[1], '*', 'n', args[1])
            return #redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', keys[1], '>') end)
        redis.register_function('entries', function(keys, args)
            local count = 0
            for _, entry in ipairs(redis.call('XRANGE', keys[1], '-', '+')) do
                if entry[2][2] == args[1] then count = count + 1 end end
            return count end)
        redis.register_function('elements', function(keys, args)
            return #redis.call('LPOS', keys[1], args[1], 'COUNT', 0) end)"""
    # The commands that add, find and remove the number N in the key K. Strings do not merge, so
    # each number has its own.
    KINDS = {
        "string": ("SET K:N N EX 9000", "GET K:N", "DEL K:N"),
        "float": ("INCRBYFLOAT K:N N", "GET K:N", "DEL K:N"),
        "bitmap": ("SETBIT K:N 9 1", "GETBIT K:N 9", "DEL K:N"),
        "hyperloglog": ("PFADD K:N N", "PFCOUNT K:N", "DEL K:N"),
        "hash": ("HINCRBY K N N", "HGET K N", "HDEL K N"),
        "expiring": ("HSETEX K EX 9000 FIELDS 1 N N", "HGET K N", "HDEL K N"),
        "set": ("SADD K N", "SISMEMBER K N", "SREM K N"),
        "sorted": ("ZINCRBY K N N", "ZSCORE K N", "ZREM K N"),
        "places": ("GEOADD K 13 52 N", "ZSCORE K N", "ZREM K N"),
        "list": ("LPUSH K N", "FCALL elements 1 K N", "LREM K 1 N"),
        "stream": ("FCALL deliver 1 K N", "FCALL entries 1 K N", None),
    }
    needs = (*KINDS, "remove")
    # The replies that find a number once, where that is not the number itself.
    FOUND = {"bitmap": 1, "hyperloglog": 1, "set": 1, "places": 3673887825535163, "list": 1,
             "stream": 1}

    def __init__(self):
        super().__init__()
        # The kind and the number of each attempt to add, by generation.
        self.items = collections.defaultdict(list)

    def command(self, generation, item, purpose):
        kind, number = item
        words = {"K": f"types:{generation}:{kind}", "N": number}
        words["K:N"] = f"{words['K']}:{number}"
        return [words.get(word, word) for word in self.KINDS[kind][purpose].split()]

    def step(self, client, generation, random):
        number = next(self.unique)
        item = (list(self.KINDS)[number % len(self.KINDS)], number)
        self.items[generation].append(item)
        self.ask(client, generation, item[0], item, self.command(generation, item, 0))
        # Another release may have added it.
        generation = random.randint(0, generation)
        item = random.choice(self.items[generation] or [item])
        if self.KINDS[item[0]][2] and random.random() < 0.3:
            self.ask(client, generation, "remove", item, self.command(generation, item, 2))

    def read(self, client, generation, kind="read"):
        if kind == "final":
            items = self.items[generation]
            return self.ask(client, generation, kind, items,
                            *multi(*(self.command(generation, item, 1) for item in items)))

    def has_succeeded(self, op):
        return op.outcome == OK and (op.kind != "remove" or op.result > 0)

    def check(self, ops, jumps):
        return self.check_merged(ops)

    def check_merged(self, ops):
        final = select(ops, OK, "final")[-1]
        found = dict(zip(final.argument, final.result))
        removed = {op.argument for op in select(ops, OK, "remove") if op.result}
        uncertain = {op.argument for op in ops if op.outcome == UNKNOWN and not op.is_read()}
        for op in ops:
            if op.kind in self.KINDS:
                once = self.FOUND.get(op.kind, op.argument[1])
                is_gone = op.outcome == REFUSED or op.argument in removed
                right = [0] if is_gone else [0, once] if op.argument in uncertain else [once]
                if (found[op.argument] or 0) not in right:
                    yield f"{found[op.argument]} is found in place of {right} after {op}"


class Ballast(Workload):
    """Large values, so that the log is compacted often, and nodes that lag get a snapshot."""
    needs = ("set",)

    def step(self, client, generation, random):
        self.ask(client, generation, "set", None, ["SET", "ballast", "0" * (256 << 10)])
        time.sleep(0.3)

    def check(self, ops, jumps):
        return []


WORKLOADS = [Ids, Register, Locks, Expiry, Transfers, Appends, Queue, Ballast]
