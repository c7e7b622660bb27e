"""Runs the test suite of Redis or Valkey against a follower. Each unit gets three new nodes."""

import argparse
import collections
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from fnmatch import fnmatch

from nodes import Nodes

BASE = int(os.environ.get("PORTS", "8640"))
TYPES = "string incr list list-3 set hash hash-field-expire zset stream stream-cgroups"
OTHERS = """sort expire keyspace scan multi scripting functions pubsub pubsubshard bitops bitfield
    geo hyperloglog dump protocol slowlog other tracking introspection introspection-2 info
    info-command latency-monitor pause acl acl-v2 quit hashexpire"""
UNITS = [f"type/{name}" for name in TYPES.split()] + OTHERS.split()
LEFT_OUT = """needs:debug needs:repl needs:config-maxmemory needs:save needs:pfdebug slow
    large-memory ipv6"""
# These units ask for a server of their own. This many of their first ones can be a node.
ENABLED = {"acl": 1, "acl-v2": 1, "info": 1, "pubsubshard": 1, "type/hash-field-expire": 2}
# Seconds after which a test that makes no progress ends its unit.
TEST_TIMEOUT = 300
UNKNOWN = "NOT LISTED in soak/suites.txt"


def known_failures(is_valkey):
    """Returns the patterns of soak/suites.txt, each with its kind, and the tests that hang."""
    known, hanging = [], []
    for line in pathlib.Path(__file__).with_suffix(".txt").read_text().splitlines():
        if line.startswith("= "):
            kind = line[2:]
        elif line and not line.startswith("#") and (is_valkey or "Valkey" not in kind):
            known.append((line.removeprefix("!"), kind))
            if line.startswith("!"):
                hanging.append(line.split(": ", 1)[1])
    return known, hanging


def copy_suite(sources, folder):
    for name in ("tests", "utils"):
        shutil.copytree(sources / name, folder / name)
    # Valkey's suite looks for its server, although it starts none here.
    (folder / "src").mkdir()
    (folder / "src/valkey-server").touch(0o755)
    for unit, count in ENABLED.items():
        path = folder / f"tests/unit/{unit}.tcl"
        if path.exists():
            text = re.sub("external:skip( needs:debug)?", "", path.read_text(), count=count)
            # An expired field is never shown here, whether it has been removed or not.
            path.write_text(re.sub(r"r debug set-active-expire \d", "", text))


def run_unit(binary, folder, unit, hanging):
    """Returns the number of passed tests, and the name and message of each failed one. The tests
    named in `hanging` count as failed, and are not run."""
    nodes = Nodes(binary, folder, BASE)
    try:
        nodes.start_all()
        follower = nodes.ports[1 if nodes.status(0)["leader"] == "n3" else 2]
        tags = " ".join(f"-{tag}" for tag in LEFT_OUT.split())
        ended = subprocess.run(
            ["tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", str(follower),
             "--baseport", str(BASE + 90), "--timeout", str(TEST_TIMEOUT), "--durable",
             "--ignore-encoding", "--ignore-digest", "--tags", tags, "--single", f"unit/{unit}",
             *(word for name in hanging for word in ("--skiptest", name))],
            cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            errors="replace")
    finally:
        nodes.stop()
    log = re.sub(r"\x1b\[[0-9;]*m", "", ended.stdout)
    failures = re.findall(r"^\[err\]: (.*?)(?: in tests/\S+)?\n(.*)", log, re.MULTILINE)
    failures += [(name, "") for name in re.findall(r"^\[skip\]: (.*)", log, re.MULTILINE)]
    failures += [(name, "hangs") for name in re.findall(r"\(IN PROGRESS\) (.*)", log)[:1]]
    if "The End" not in log:
        failures.append(("the unit did not end", log[-400:]))
    return len(re.findall(r"^\[ok\]", log, re.MULTILINE)), failures


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("sources", type=pathlib.Path)
    options.add_argument("units", nargs="*")
    options.add_argument("--binary", required=True)
    options = options.parse_args()
    known, hanging = known_failures((options.sources / "src/valkey-cli.c").exists())
    kinds = collections.Counter()
    total = 0
    with tempfile.TemporaryDirectory(prefix="tombolo-suites-") as name:
        folder = pathlib.Path(name)
        copy_suite(options.sources, folder)
        # Redis and Valkey have different units for the expiry of fields.
        present = [unit for unit in UNITS if (folder / f"tests/unit/{unit}.tcl").exists()]
        for unit in options.units or present:
            passed, failures = run_unit(options.binary, folder, unit, hanging)
            total += passed
            print(f"{unit}: {passed} passed, {len(failures)} failed", flush=True)
            for test, message in failures:
                line = f"{unit}: {test}"
                kind = next((it for pattern, it in known if fnmatch(line, pattern)), UNKNOWN)
                kinds[kind] += 1
                print(f"    {test}\n        {message[:400] if kind == UNKNOWN else kind}")
    print(f"\n{total} passed, {kinds.total()} failed")
    for kind, count in kinds.most_common():
        print(f"{count:5} {kind}")
    sys.exit(UNKNOWN in kinds)


if __name__ == "__main__":
    main()
