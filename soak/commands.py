"""Random commands on keys of every type, each with the reply that the rules of merges.py expect.

A command returns its words and the reply, and applies the command to the model of the island.
"""

from merges import unique

FIELDS = ["a", "b", "c", "d", "e", "f"]


def some_end(random, now):
    """Returns a random expiry time in whole milliseconds, usually a few hours ahead."""
    seconds = random.randrange(3, 8) if random.random() < 0.2 else 10_000 + next(unique)
    return int((now + seconds) * 1000)


def set_text(island, key, random, now):
    value = f"text{next(unique)}"
    island.set(key, value, now)
    return ["SET", key, value], "OK"


def set_number(island, key, random, now):
    value = random.randrange(1000)
    island.set(key, value, now)
    return ["SET", key, value], "OK"


def set_expiring(island, key, random, now):
    value, expires = f"text{next(unique)}", some_end(random, now)
    island.set(key, value, now, expires / 1000)
    return ["SET", key, value, "PXAT", expires], "OK"


def set_if_absent(island, key, random, now):
    value = f"lock{next(unique)}"
    if island.type_of(key):
        return ["SET", key, value, "NX"], None
    island.set(key, value, now)
    return ["SET", key, value, "NX"], "OK"


def increase(island, key, random, now):
    if isinstance(island.value(key, "string"), str):
        return ["STRLEN", key], len(island.value(key, "string"))
    by = random.randrange(-100, 100)
    island.increase(key, "string", "", by, now)
    return ["INCRBY", key, by], island.value(key, "string")


def append(island, key, random, now):
    value = f"{island.value(key, 'string')}+"
    island.set(key, value, now, next(iter(island.expiries(key))))
    return ["APPEND", key, "+"], len(value)


def delete(island, key, random, now):
    found = island.type_of(key) is not None
    island.remove(key)
    return [random.choice(["DEL", "UNLINK"]), key], int(found)


def expire(island, key, random, now):
    expires = some_end(random, now)
    island.expire(key, expires / 1000, now)
    return ["PEXPIREAT", key, expires], 1


def persist(island, key, random, now):
    expires = island.expiries(key) != {None}
    if expires:
        island.expire(key, None, now)
    return ["PERSIST", key], int(expires)


def rename(island, key, random, now, other):
    island.copy_key(key, other, now)
    island.remove(key)
    return ["RENAME", key, other], "OK"


def copy(island, key, random, now, other):
    island.copy_key(key, other, now)
    return ["COPY", key, other, "REPLACE"], 1


def hset(island, key, random, now):
    fields = random.sample(FIELDS, random.randrange(1, 4))
    new = len(set(fields) - set(island.members(key, "hash")))
    words = ["HSET", key]
    for field in fields:
        value = random.choice([next(unique), f"text{next(unique)}"])
        island.put(key, "hash", field, value, now)
        words += [field, value]
    return words, new


def hincrby(island, key, random, now):
    field, by = random.choice(FIELDS), random.randrange(-100, 100)
    if isinstance(island.value(key, "hash", field), str):
        return ["HGET", key, field], island.value(key, "hash", field)
    island.increase(key, "hash", field, by, now)
    return ["HINCRBY", key, field, by], island.value(key, "hash", field)


def hdel(island, key, random, now):
    fields = random.sample(FIELDS, random.randrange(1, 4))
    gone = set(fields) & set(island.members(key, "hash"))
    for field in gone:
        island.remove(key, "hash", field)
    return ["HDEL", key, *fields], len(gone)


def sadd(island, key, random, now):
    members = random.sample(FIELDS, random.randrange(1, 4))
    new = len(set(members) - set(island.members(key, "set")))
    for member in members:
        island.put(key, "set", member, "", now)
    return ["SADD", key, *members], new


def srem(island, key, random, now):
    members = random.sample(FIELDS, random.randrange(1, 4))
    gone = set(members) & set(island.members(key, "set"))
    for member in gone:
        island.remove(key, "set", member)
    return ["SREM", key, *members], len(gone)


def zadd(island, key, random, now):
    member, score = random.choice(FIELDS), random.randrange(-100, 100)
    new = member not in island.members(key, "zset")
    island.put(key, "zset", member, score, now)
    return ["ZADD", key, score, member], int(new)


def zincrby(island, key, random, now):
    member, by = random.choice(FIELDS), random.randrange(-100, 100)
    island.increase(key, "zset", member, by, now)
    return ["ZINCRBY", key, by, member], str(island.value(key, "zset", member))


def zrem(island, key, random, now):
    member = random.choice(FIELDS)
    found = member in island.members(key, "zset")
    island.remove(key, "zset", member)
    return ["ZREM", key, member], int(found)


def zpopmin(island, key, random, now):
    lowest = min((island.value(key, "zset", member), member)
                 for member in island.members(key, "zset"))
    island.remove(key, "zset", lowest[1])
    return ["ZPOPMIN", key], [lowest[1], str(lowest[0])]


def push(island, key, random, now):
    is_left = random.random() < 0.3
    elements = [f"element{next(unique)}" for _ in range(random.randrange(1, 4))]
    for element in elements:
        island.put(key, "list", next(unique), element, now, 0 if is_left else None)
    return ["LPUSH" if is_left else "RPUSH", key, *elements], len(island.members(key, "list"))


def pop(island, key, random, now):
    is_left = random.random() < 0.7
    place = island.members(key, "list")[0 if is_left else -1]
    element = island.value(key, "list", place)
    island.remove(key, "list", place)
    return ["LPOP" if is_left else "RPOP", key], element


def lset(island, key, random, now):
    places, element = island.members(key, "list"), f"element{next(unique)}"
    at = random.randrange(len(places))
    island.put(key, "list", places[at], element, now)
    return ["LSET", key, at, element], "OK"


def linsert(island, key, random, now):
    element, place = f"element{next(unique)}", random.choice(island.members(key, "list"))
    pivot = island.value(key, "list", place)
    behind = max(at for at, entry in enumerate(island.held[key]) if entry.member == place) + 1
    island.put(key, "list", next(unique), element, now, behind)
    return ["LINSERT", key, "AFTER", pivot, element], len(island.members(key, "list"))


def lrem(island, key, random, now):
    place = random.choice(island.members(key, "list"))
    element = island.value(key, "list", place)
    island.remove(key, "list", place)
    return ["LREM", key, 0, element], 1


def ltrim(island, key, random, now):
    places = island.members(key, "list")
    for place in places[:1]:
        island.remove(key, "list", place)
    return ["LTRIM", key, 1, -1], "OK"


WITHOUT_TYPE = [set_text, set_number, set_expiring, set_if_absent, increase, increase, hset,
                hincrby, sadd, zadd, zincrby, push]
ANY = [set_text, set_if_absent, delete, expire, persist]
BETWEEN_KEYS = [rename, copy]
OF_TYPE = {
    "string": [set_number, set_expiring, increase, increase, increase, append],
    "hash": [hset, hset, hincrby, hincrby, hdel],
    "set": [sadd, sadd, srem],
    "zset": [zadd, zincrby, zincrby, zrem, zpopmin],
    "list": [push, push, push, pop, pop, lset, linsert, lrem, ltrim],
}


def some_command(island, keys, random, now):
    """Returns the words of a random command, the reply to expect, and the keys that it changes."""
    island.now = now
    keys = [key for key in keys if not island.is_doubtful(key)]
    key, other = random.sample(keys, 2)
    type = island.type_of(key)
    if type is None:
        return *random.choice(WITHOUT_TYPE)(island, key, random, now), [key]
    if random.random() < 0.05:
        return *random.choice(BETWEEN_KEYS)(island, key, random, now, other), [key, other]
    commands = ANY if random.random() < 0.15 else OF_TYPE[type]
    return *random.choice(commands)(island, key, random, now), [key]
