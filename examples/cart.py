"""A shopping cart that merges after a network partition, with redis-py.

    cart.py HOST:PORT setup
    cart.py HOST:PORT put USER ITEM COUNT
    cart.py HOST:PORT show USER
"""

import json
import sys
from pathlib import Path

import redis

node, command, *words = sys.argv[1:]
carts = redis.Redis.from_url(f"redis://{node}/10")

if command == "setup":
    admin = redis.Redis.from_url(f"redis://{node}")
    admin.function_load(Path(__file__).with_name("cart.lua").read_text(), replace=True)
    admin.execute_command("TOMBOLO", "CREATE", "carts", "POLICY", "lua(merge_carts)", "INDEX", 10)
elif command == "put":
    user, item, count = words
    carts.fcall("put_item", 1, user, item, int(count))
else:
    for item, (count, _version) in sorted(json.loads(carts.get(words[0]) or "{}").items()):
        if count > 0:
            print(count, item)
