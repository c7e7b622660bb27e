"""Makes costly requests out of the command table: extreme counts, repeated keys, long names."""

import os
import shlex

SAMPLES = os.path.join(os.path.dirname(__file__), "../crates/tombolo-redis/tests/commands")
KEYS = [b"bigstring", b"bighash", b"bigset", b"bigsorted", b"biglist", b"bigboard", b"bignames",
        b"bigmap", b"bigstream", b"log", b"missing"]
KEY_BY_LETTER = {b"h": b"bighash", b"s": b"bigset", b"z": b"bigsorted", b"l": b"biglist",
                 b"x": b"bigstream"}
NUMBERS = [0, 1, -1, 7, 1_000, 100_000, -100_000, 10**7, -10**7, 2**29 - 1, 2**31 - 1, -2**31,
           2**32 - 1, 2**53, 2**62, 2**63 - 1, -2**63 + 1, "+inf", "-inf", "1e308"]
OPTIONS = ["count N", "limit N N", "limit N", "match P", "by P", "get P", "get #", "alpha",
           "store K", "withscores", "withvalues", "rev", "byscore", "rank N", "maxlen N", "idx",
           "withmatchlen", "bit", "replace", "db 0", "fields N", "filterby pattern P", "P", "N"]
FOREVER = "while true do end"
SCRIPTS = [
    FOREVER,
    f"xpcall(function() {FOREVER} end, function() {FOREVER} end)",
    f"while true do pcall(coroutine.wrap(function() {FOREVER} end)) end",
    "local t = {} while true do t[#t + 1] = {} end",
    "local s = 'x' while true do s = s .. s end",
    "local t = {} for i = 1, 1e9 do t[i] = string.rep('x', 1e6) .. i end",
    "local t = {} for i = 1, 40 do t = {t, t} end return t",
    "local t = {} for i = 1, 40 do t = {t, t} end return cjson.encode(t)",
    "local t = {} for i = 1, 40 do t = {t, t} end return cmsgpack.pack(t)",
    "local s, t = string.rep('x', 1e6), {} for i = 1, 1e4 do t[i] = s end return t",
    "local s, t = string.rep('x', 1e6), {} for i = 1, 7e3 do t[i] = s end redis.call('echo', unpack(t))",
    "return string.find(string.rep('a', 1e5), string.rep('a-', 30) .. 'b')",
    "return string.gsub(string.rep('a', 1e6), '', string.rep('b', 1e6))",
    "table.insert({}, -2147483647, 1)",
    "return {unpack({}, 0, 2147483647)}",
    "return loadstring('return ' .. string.rep('a and ', 120000) .. 'a')",
    "local function f() return 1 + f() end while true do pcall(f) end",
    "while true do redis.log(redis.LOG_DEBUG, string.rep('x', 1e4)) end",
    "for i = 1, 1e5 do redis.call('publish', string.rep('a', 200), i) end",
    "error(string.rep('x', 1e7))",
]
# A script that repeats the command in its arguments.
LOOP = b"for i = 1, %d do redis.pcall(unpack(ARGV)) end"


def encode(words):
    """Encodes a command by hand. Attacks need the raw bytes, to cut them short and to mix them with
    inline commands. And redis-py would split a first word that contains a space."""
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(it), it) for it in words])


def samples():
    """Returns the command lines that the tests of the commands use, by the name of the command."""
    found = {}
    for name in ["costs.txt", "corpus.txt"]:
        for line in open(os.path.join(SAMPLES, name), encoding="utf-8"):
            try:
                words = [word.encode() for word in shlex.split(line)]
            except ValueError:
                continue
            if words:
                for command in [words[0], b"|".join(words[:2])][:len(words)]:
                    found.setdefault((name, command.lower()), []).append(words)
    return found


class Attacks:
    """`table` has the name and arity of each command. No request is much above `max_bytes` bytes."""

    def __init__(self, random, table, max_bytes):
        self.random, self.table, self.max_bytes = random, table, max_bytes
        self.samples = samples()

    def size(self, limit):
        """Returns a number up to `limit`. All orders of magnitude are equally likely."""
        return int(max(limit, 1) ** self.random.random())

    def word(self, kind):
        pick, length = self.random.choice, self.size(self.max_bytes // 4)
        if kind == "N":
            return str(pick(NUMBERS)).encode()
        if kind == "K":
            return pick(KEYS)
        if kind == "P":
            return pick([b"*" + b"a" * length + b"b", b"*a" * length, b"*[" + b"b" * length + b"]",
                         b"big*->" + b"1" * length, b"bigstring", b"*"])
        return b"a" * length if kind == "L" else kind.encode()

    def script(self):
        text = self.random.choice(SCRIPTS + ["return 1 --"] * 5).encode()
        return text + b" --%d " % self.random.getrandbits(32) + self.word("L")

    def sample(self):
        name, arity = self.random.choice(self.table)
        if name in (b"eval", b"eval_ro"):
            return [name, self.script(), b"0"]
        if name == b"script|load":
            return [b"script", b"load", self.script()]
        if name == b"function|load":
            call = b"redis.register_function('f%d', function() %b\nend)" % (self.size(99), self.script())
            body = self.random.choice([call, self.script()])
            return [b"function", b"load", b"replace", b"#!lua name=l%d\n%b" % (self.size(99), body)]
        if name in (b"fcall", b"fcall_ro"):
            return [name, b"f%d" % self.size(99), b"0"]
        # Only the lines of `costs.txt` name the large keys. It has none for commands that must grow.
        large, other = (self.samples.get((file, name)) for file in ["costs.txt", "corpus.txt"])
        if large and (not other or self.random.random() < 0.7):
            return list(self.random.choice(large))
        if other:
            key = KEY_BY_LETTER.get(name[:1], b"bigstring") if self.random.random() < 0.7 else self.word("K")
            words = self.random.choice(other)
            return words[:1] + [key if len(word) == 1 and word.isalpha() else word for word in words[1:]]
        words = name.split(b"|")
        return words + [self.word(self.random.choice("NKKPL")) for _ in range(abs(arity) - len(words))]

    def command(self):
        words = self.sample()
        for _ in range(self.random.randrange(4)):
            at = self.random.randrange(1, len(words) + 1)
            change = self.random.choice(["number", "number", "key", "key", "long", "option", "repeat"])
            if change == "number":
                numbers = [at for at, word in enumerate(words) if word[:20].lstrip(b"-").isdigit()]
                for at in self.random.sample(numbers, min(len(numbers), 2)):
                    words[at] = self.word("N")
            elif change in ("key", "long"):
                words[at:at + 1] = [self.word("K" if change == "key" else self.random.choice("LP"))]
            elif change == "option":
                words += [self.word(kind) for kind in self.random.choice(OPTIONS).split()]
            else:
                self.repeat(words, min(at, len(words) - 1))
        return words

    def repeat(self, words, at):
        """Repeats a few words, as they are or each with a number. A count before them grows, too."""
        part = words[at:at + self.random.randint(1, 3)]
        times = self.size(self.max_bytes // len(encode(part)))
        if self.random.random() < 0.5:
            more = part * times
        else:
            more = [word + b"%d" % number for number in range(times) for word in part]
        for before in range(max(at - 2, 1), at):
            if words[before][:20].isdigit() and len(words[before]) < 9:
                words[before] = b"%d" % (int(words[before]) + len(more))
                break
        words[at:at] = more

    def request(self):
        """Returns a description, the bytes, the number of connections, and whether they read."""
        words = self.command()
        one = encode(words)
        times = self.size(min(self.max_bytes // len(one), 100_000))
        way = self.random.choice(["alone"] * 8 + ["pipeline", "transaction", "script", "tracking",
                                                  "unread", "unfinished", "crowd"])
        shown = b" ".join(word[:40] + (b"(%d)" % len(word) if len(word) > 40 else b"") for word in words[:9])
        connections = self.size(min(4 * self.max_bytes // len(one), 64))
        sent, connections, reads = {
            "alone": lambda: (one, 1, True),
            "pipeline": lambda: (one * times, 1, True),
            "transaction": lambda: (b"multi\r\n" + one * times + b"exec\r\n", 1, True),
            "script": lambda: (encode([self.random.choice([b"eval", b"eval_ro"]), LOOP % times, b"0"] + words), 1, True),
            "tracking": lambda: (b"hello 3\r\nclient tracking on\r\n" + one, 1, True),
            "unread": lambda: (one * min(times, 20), connections, False),
            "unfinished": lambda: (b"multi\r\n" + (one * times)[:-1], connections, False),
            "crowd": lambda: (one, connections, True),
        }[way]()
        return f"{way} x{times} on {connections}: {shown!r} ({len(words)} words)", sent, connections, reads
