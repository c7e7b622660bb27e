"""Runs BullMQ's test suite against a follower, and the files with a failure also against Redis."""

import argparse
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

from nodes import Nodes

COPY = pathlib.Path(__file__).resolve().parent.parent / "target/test-clients/bullmq"
# Many tests connect to the default port. It is that of the third node.
PORT = 6379
# The tests need only these of BullMQ's tools.
TOOLS = """@types/node fast-glob ioredis minimatch moment pg progress redis rrule sinon test-console
    ts-node typescript vitest""".split()
BUILD = [
    "npm install --no-audit --no-fund --loglevel=error",
    "npx ts-node --transpile-only --project tsconfig-cjs.json scripts/generateRawScripts.ts",
    "node scripts/commandTransform.js ./rawScripts ./src/scripts",
    "npx tsc --noCheck --project tsconfig-cjs.json",
]


def build(sources):
    """Builds a copy of BullMQ, unless the copy has this version already."""
    manifest = json.loads((sources / "package.json").read_text())
    built = COPY / f"built-{manifest['version']}"
    if built.exists():
        return
    shutil.rmtree(COPY, ignore_errors=True)
    shutil.copytree(sources, COPY, ignore=shutil.ignore_patterns(".git", "node_modules", "*.lock"))
    manifest["devDependencies"] = {name: manifest["devDependencies"][name] for name in TOOLS}
    del manifest["scripts"]
    (COPY / "package.json").write_text(json.dumps(manifest))
    for step in BUILD:
        subprocess.run(step.split(), cwd=COPY, check=True)
    built.touch()


def run_tests(files, folder):
    """Returns the number of passed tests, and the message of each failed one by file and name."""
    report = folder / "report.json"
    report.unlink(missing_ok=True)
    # This configuration has all tests that use ioredis.
    subprocess.run(["npx", "vitest", "run", "--config=vitest.coverage.config.ts",
                    "--no-file-parallelism", "--reporter=verbose", "--reporter=json",
                    f"--outputFile={report}", *files], cwd=COPY)
    results = json.loads(report.read_text())
    failures = {}
    for file in results["testResults"]:
        path = os.path.relpath(file["name"], COPY)
        if file["message"]:
            failures[path, "outside of a test"] = file["message"]
        for test in file["assertionResults"]:
            if test["status"] == "failed":
                # The report has this placeholder for a test that was out of time.
                message = test["failureMessages"][0].replace("STACK_TRACE_ERROR", "timed out")
                failures[path, test["fullName"]] = message
    return results["numPassedTests"], failures


def on_tombolo(binary, files, folder):
    nodes = Nodes(binary, folder, PORT - 20)
    try:
        nodes.start_all()
        if nodes.status(2)["leader"] == "n3":
            raise SystemExit("n3 leads, but the tests are meant for a follower")
        return run_tests(files, folder)
    finally:
        nodes.stop()


def on_redis(binary, files, folder):
    redis = subprocess.Popen([binary, "--bind", "127.0.0.1", "--save", "", "--dir", folder],
                             stdout=subprocess.DEVNULL)
    try:
        return run_tests(files, folder)
    finally:
        redis.terminate()
        redis.wait()


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("sources", type=pathlib.Path)
    options.add_argument("files", nargs="*")
    options.add_argument("--binary", required=True)
    options.add_argument("--redis", required=True)
    options = options.parse_args()
    build(options.sources)
    with tempfile.TemporaryDirectory(prefix="tombolo-bullmq-") as name:
        folder = pathlib.Path(name)
        passed, failures = on_tombolo(options.binary, options.files, folder)
        files = sorted({file for file, _ in failures})
        also_on_redis = on_redis(options.redis, files, folder)[1] if files else {}
    own = failures.keys() - also_on_redis.keys()
    for (file, test), message in failures.items():
        where = "only on Tombolo" if (file, test) in own else "also on Redis"
        print(f"{file}: {test}\n    fails {where}: {message.splitlines()[0][:300]}")
    print(f"{passed} passed, {len(failures)} failed, {len(own)} of them only on Tombolo")
    sys.exit(bool(own) or not passed)


if __name__ == "__main__":
    main()
