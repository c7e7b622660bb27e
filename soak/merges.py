"""The rules of docs/reference/data-types.md: an observed-remove set of entries for each key.

Each island tracks its live entries and all entries that it has ever seen. When two islands join,
an entry survives unless one island has seen and removed that entry.
"""

import dataclasses
import itertools

# Types in order of precedence: if a key has several, readers see the first. A number is a string.
TYPES = ["string", "hash", "zset", "set", "list"]
# Two writes that are closer than this, in seconds, may be in either order.
CLOSE = 0.1
# Within this many seconds of a key's expiry, the result of a read is undefined.
DOUBT = 1.5

unique = itertools.count(1)


@dataclasses.dataclass(eq=False)
class Entry:
    """One write. `member` is a field, a member, or the place of a list's element. In a lifetime
    entry, `value` is the time at which earlier collections under the key expired."""
    type: str
    member: object
    value: object
    time: float
    is_increment: bool = False
    expires: float | None = None
    # The write whose value this one renews, and the time of the renewal. `time` is that of the value.
    original: "Entry | None" = None
    renewed: float = 0
    # True for a lifetime that the nodes write only if they still have that of an emptied collection.
    is_optional: bool = False

    def is_part(self):
        """True if the entry ends with the lifetime of its key."""
        return self.is_increment or self.type in TYPES[1:]


def rank(entry):
    return entry.time, entry.renewed


def latest_of(entries):
    """Returns the entries that could be the latest. Usually there is only one."""
    latest = max(entries, key=rank, default=None)
    return [entry for entry in entries if entry.time >= latest.time - CLOSE
            and (entry.time != latest.time or entry.renewed >= latest.renewed - CLOSE)]


class Island:
    """The expected content of the nodes of one island. Times are in seconds."""

    def __init__(self):
        self.now = 0
        self.held = {}
        self.seen = set()
        # The strings that were deleted. Their renewals on other islands are deleted too.
        self.deleted = set()
        # For each list, the order of its elements in each of the islands that were merged.
        self.orders = {}

    def copy(self):
        """Returns a copy of the content, for the other side of a split."""
        other = Island()
        other.held = {key: list(entries) for key, entries in self.held.items()}
        other.seen = set(self.seen)
        return other

    @staticmethod
    def joined(islands):
        """Returns the expected content after the islands have merged."""
        whole = islands[0].copy()
        deleted = set().union(*(island.deleted for island in islands))
        for other in islands[1:]:
            for key in whole.held.keys() | other.held.keys():
                mine, theirs = whole.held.get(key, []), other.held.get(key, [])
                stay = [entry for entry in mine if entry in theirs or entry not in other.seen]
                stay += [entry for entry in theirs if entry not in whole.seen]
                whole.held[key] = [entry for entry in stay if entry.original not in deleted]
            whole.seen |= other.seen
        whole.orders = {key: [island.members(key, "list") for island in islands]
                        for key in whole.held}
        return whole

    # Reads.

    def cutoff(self, key):
        """Returns the key's cutoff time. Members written before that time have expired."""
        latest = max(self.lifetimes(key), key=lambda entry: entry.time, default=None)
        if latest is None:
            return 0
        is_over = latest.expires is not None and latest.expires <= self.now
        return max(latest.value, latest.expires) if is_over else latest.value

    def lifetimes(self, key):
        return [entry for entry in self.held.get(key, []) if entry.type == "lifetime"]

    def shown(self, key):
        """The entries that readers see, of every type."""
        cutoff = self.cutoff(key)
        return [entry for entry in self.held.get(key, []) if entry.type != "lifetime"
                and (entry.time >= cutoff if entry.is_part() else
                     entry.expires is None or entry.expires > self.now)]

    def is_doubtful(self, key):
        """True if a difference of clocks may decide what readers see."""
        entries = self.held.get(key, [])
        ends = {end for entry in entries for end in [entry.expires, entry.type == "lifetime"
                                                     and entry.value] if end}
        is_unsure = any(entry.is_optional for entry in entries) and any(
            entry.expires and entry.expires <= self.now for entry in self.lifetimes(key))
        # An earlier string returns when the later one expires, unless all nodes had both before.
        strings = [entry for entry in entries if entry.type == "string" and not entry.is_increment]
        is_unsure |= len(strings) > 1 and any(
            entry.expires and entry.expires <= self.now for entry in strings)
        return is_unsure or any(abs(self.now - end) < DOUBT or abs(entry.time - end) < DOUBT
                                for end in ends for entry in entries)

    def type_of(self, key):
        return min((entry.type for entry in self.shown(key)), key=TYPES.index, default=None)

    def entries(self, key, type, member=None):
        return [entry for entry in self.shown(key)
                if entry.type == type and (member is None or entry.member == member)]

    def members(self, key, type):
        """Names of the members, without duplicates and in list order."""
        return list(dict.fromkeys(entry.member for entry in self.entries(key, type)))

    def candidates(self, key, type, member):
        """Maps each entry that could be a member's latest to the value that readers would see."""
        entries = self.entries(key, type, member)
        total = sum(entry.value for entry in entries if entry.is_increment)
        written = [entry for entry in entries if not entry.is_increment]
        return {entry: entry.value + total if isinstance(entry.value, int) else entry.value
                for entry in latest_of(written)} or {None: total}

    def values(self, key, type, member=""):
        return list(self.candidates(key, type, member).values())

    def value(self, key, type, member=""):
        return self.values(key, type, member)[0]

    def expiries(self, key):
        """All times at which the key may expire. Usually there is only one."""
        written = [entry for entry in self.entries(key, "string") if not entry.is_increment]
        written = written or self.lifetimes(key)
        certain = [entry for entry in written if not entry.is_optional]
        return {entry.expires for entry in latest_of(written) + latest_of(certain)} or {None}

    # Writes.

    def add(self, key, entry, at=None):
        held = self.held.setdefault(key, [])
        held.insert(len(held) if at is None else at, entry)
        self.seen.add(entry)

    def remove(self, key, type=None, member=None):
        """Deletes a member, or all visible entries of the key."""
        strings = [entry for entry in self.entries(key, "string") if not entry.is_increment]
        if type is None and strings:
            latest = max(strings, key=rank)
            self.deleted.add(latest.original or latest)
        self.take(key, type, member)

    def take(self, key, type=None, member=None):
        """Removes the entries that a write replaces."""
        gone = [entry for entry in self.shown(key)
                if type is None or (entry.type, entry.member) == (type, member)]
        self.held[key] = [entry for entry in self.held.get(key, []) if entry not in gone]

    def set(self, key, value, time, expires=None):
        """Writes a string, replacing the key's content."""
        self.take(key)
        self.add(key, Entry("string", "", value, time, expires=expires))

    def put(self, key, type, member, value, time, at=None):
        """Overwrites a member, or inserts a new member at the index `at`."""
        held = self.held.get(key, [])
        at = next((at for at, entry in enumerate(held)
                   if (entry.type, entry.member) == (type, member)), at)
        self.begin(key, time)
        self.remove(key, type, member)
        self.add(key, Entry(type, member, value, time), at)

    def increase(self, key, type, member, by, time):
        if type == "string" and not self.has_increments(key):
            expires = next(iter(self.expiries(key)))
            # Without an expiry there is nothing to renew. Another island's expiry then applies to
            # the number, as it does to members that arrive late.
            if expires or self.lifetimes(key):
                self.live_until(key, expires, time)
        self.begin(key, time)
        self.add(key, Entry(type, member, by, time, is_increment=True))

    def has_increments(self, key):
        return any(entry.is_increment for entry in self.entries(key, "string"))

    def begin(self, key, time):
        """Starts a new collection, which does not inherit the expiry of an earlier one."""
        if self.type_of(key) is None and self.lifetimes(key):
            self.live_until(key, None, time)

    def live_until(self, key, expires, time):
        cutoff, old = self.cutoff(key), self.lifetimes(key)
        is_optional = expires is None and not any(entry.is_part() for entry in self.shown(key))
        self.held[key] = [entry for entry in self.held.get(key, []) if entry not in old]
        self.add(key, Entry("lifetime", "", cutoff, time, expires=expires, is_optional=is_optional))

    def expire(self, key, expires, time):
        written = [entry for entry in self.entries(key, "string") if not entry.is_increment]
        if written:
            latest = max(written, key=rank)
            for entry in written:
                self.held[key].remove(entry)
            self.add(key, dataclasses.replace(
                latest, expires=expires, original=latest.original or latest, renewed=time))
        if any(entry.is_part() for entry in self.shown(key)):
            self.live_until(key, expires, time)

    def copy_key(self, source, target, time):
        type, expires = self.type_of(source), next(iter(self.expiries(source)))
        content = [(member, self.value(source, type, member))
                   for member in self.members(source, type)]
        if type == "string":
            return self.set(target, content[0][1], time, expires)
        self.remove(target)
        for member, value in content:
            self.put(target, type, member, value, time)
        if expires:
            self.live_until(target, expires, time)

    # Outcomes that the rules leave open, adopted from the nodes.

    def choose(self, key, type, member, shown):
        """Records which of several simultaneous values the nodes show."""
        others = [entry for entry, value in self.candidates(key, type, member).items()
                  if str(value) != shown]
        # Sibling strings stay until `resolve`, and return if the one that is shown expires, or was
        # deleted on another island. So they only become older.
        if type == "string":
            for entry in filter(None, others):
                entry.time -= 2 * CLOSE
            return
        self.held[key] = [entry for entry in self.held[key] if entry not in others]

    def choose_expiry(self, key, expires):
        """Records which of several simultaneous lifetimes the nodes show."""
        chosen = [entry for entry in self.lifetimes(key) if entry.expires == expires]
        if chosen and all(entry.is_part() for entry in self.shown(key)):
            self.held[key] = [entry for entry in self.held[key]
                              if entry.type != "lifetime" or entry in chosen]

    def resolve(self, key):
        """Keeps only the latest of several sibling strings, once all nodes have them."""
        strings = [entry for entry in self.entries(key, "string") if not entry.is_increment]
        latest = max(strings, key=rank, default=None)
        self.held[key] = [entry for entry in self.held.get(key, [])
                          if entry is latest or entry not in strings]

    def take_order(self, key, order):
        """Returns a problem if a merged list contradicts the order on one of the merged islands."""
        for earlier in self.orders.pop(key, []):
            earlier = [place for place in earlier if place in order]
            if earlier != [place for place in order if place in earlier]:
                return f"the order {earlier} is lost"
        elements = sorted(self.entries(key, "list"), key=lambda entry: order.index(entry.member))
        others = [entry for entry in self.held[key] if entry not in elements]
        self.held[key] = others + elements
        return None
