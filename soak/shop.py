"""The constant load of a web shop: limiters, sessions, a queue and a leaderboard.

Keys come and go all the time, but the live data stays the same size. Every reply is checked.
"""

import collections
import itertools
import time

import redis

STEPS_PER_SECOND = 20
PLAYERS = 1000
BACKLOG = 1000
ACCOUNTS = 100
PROFILE = "x" * 200
FIXED_WINDOW = """
local hits = redis.call('INCR', KEYS[1])
if hits == 1 then redis.call('PEXPIRE', KEYS[1], 1000) end
return hits
"""
# The errors that a command may get while the leader changes.
NO_ANSWER = ("UNCERTAIN", "NOACK", "had no leader")


def require(holds, what):
    if not holds:
        raise SystemExit(f"wrong result: {what}")


class Shop:
    """One client. Each step sends the same commands, so steps can be compared."""

    def __init__(self, port):
        self.client = redis.Redis(port=port, protocol=2, decode_responses=True, socket_timeout=60)
        self.numbers, self.players = itertools.count(), itertools.cycle(range(PLAYERS))
        self.commands = self.unanswered = 0
        # Increments of each player: all that were sent, and those that got a reply.
        self.sent, self.counted = collections.Counter(), collections.Counter()
        # Jobs that must be in the queue, oldest first.
        self.queued = collections.deque(next(self.numbers) for _ in range(BACKLOG))
        self.last_job, self.unanswered_pops = -1, 0
        self.client.rpush("jobs", *self.queued)
        self.client.mset({f"account:{number}": PROFILE for number in range(ACCOUNTS)})

    def send(self, commands, transaction=False):
        """Returns the replies, or None if a command got no reply."""
        pipeline = self.client.pipeline(transaction)
        for command in commands:
            pipeline.execute_command(*command)
        self.commands += len(commands)
        try:
            return pipeline.execute()
        except redis.ResponseError as error:
            require(any(word in str(error) for word in NO_ANSWER), error)
            self.unanswered += 1
            return None

    def run_while(self, lasts):
        while lasts():
            begun = time.monotonic()
            for part in (self.limit, self.log_in, self.work, self.play):
                part()
            time.sleep(max(0, begun + 1 / STEPS_PER_SECOND - time.monotonic()))

    def run_until(self, end):
        self.run_while(lambda: time.monotonic() < end)

    def limit(self):
        """Fixed windows for new visitors, and one sliding window."""
        hit = next(self.numbers)
        visitors = [("EVAL", FIXED_WINDOW, 1, f"hits:{hit}:{number}") for number in range(5)]
        window = [("ZADD", "window", hit, hit), ("ZREMRANGEBYSCORE", "window", 0, hit - 100),
                  ("ZCARD", "window")]
        if replies := self.send(visitors * 2 + window, transaction=True):
            require(replies[:10] == [1] * 5 + [2] * 5 and replies[-1] <= 100, f"limits {replies}")

    def log_in(self):
        """Three sessions begin. One of them ends at once, and the others expire."""
        sessions = [f"session:{next(self.numbers)}" for _ in range(3)]
        begin = [command for key in sessions for command in
                 [("HSET", key, "profile", PROFILE), ("HINCRBY", key, "pages", 1),
                  ("EXPIRE", key, 3)]]
        if replies := self.send([*begin, ("HGET", sessions[1], "profile")], transaction=True):
            require(replies == [1] * 9 + [PROFILE], f"sessions {replies}")
        account = f"account:{next(self.numbers) % ACCOUNTS}"
        if replies := self.send([("DEL", sessions[0]), ("GET", account), ("GET", sessions[0])]):
            require(replies[1:] == [PROFILE, None], f"{account} and a logout: {replies}")

    def work(self):
        """Two jobs enter the queue, and two leave it: in order, and each once."""
        jobs = [next(self.numbers) for _ in range(2)]
        replies = self.send([("RPUSH", "jobs", *jobs), ("LPOP", "jobs", 2)], transaction=True)
        if not replies:
            self.unanswered_pops += 2
            return
        self.queued += jobs
        for job in map(int, replies[1]):
            require(job > self.last_job, f"job {job} came after job {self.last_job}")
            self.last_job = job
            while self.queued[0] <= job:
                self.unanswered_pops -= self.queued.popleft() != job
        require(self.unanswered_pops >= 0, f"a job before {self.last_job} is lost")
        require(replies[0] == BACKLOG + 2, f"the queue has {replies[0]} jobs")

    def play(self):
        """Players gain points. Their counters are never set or deleted."""
        players = [str(next(self.players)) for _ in range(10)]
        points = [("ZINCRBY", "board", 1, player) for player in players]
        games = [("HINCRBY", "games", player, 1) for player in players]
        self.sent.update(players)
        if self.send([*points, *games, ("ZREVRANGE", "board", 0, 9)]):
            self.counted.update(players)

    def check_totals(self, client):
        """Checks on one node that each increment counts once, or at most once without a reply."""
        board = dict(client.zrange("board", 0, -1, withscores=True))
        for totals in (board, client.hgetall("games")):
            for player, sent in self.sent.items():
                total, least = int(totals.get(player, 0)), self.counted[player]
                require(least <= total <= sent, f"{player} has {total}, not {least} to {sent}")
