"""Runs checks that consist of many commands, and keeps their results with the commit.

A command that has passed is never run again on that commit. All others are, so a run that was
ended in any way goes on with the command that it was at.
"""

import dataclasses
import fcntl
import json
import os
import pathlib
import subprocess
import time
from collections.abc import Callable, Iterable

# Seconds after which a command counts as failed.
COMMAND_TIMEOUT = 4 * 3600


@dataclasses.dataclass
class Check:
    name: str
    # Yields shell commands. Its argument is a function that returns an earlier command's result.
    commands: Callable[[Callable[[str], dict]], Iterable[str]]
    # Sums up the output of the commands, once all have passed.
    summary: Callable[[str], str]


def git(*words):
    return subprocess.check_output(["git", *words], text=True).strip()


def clean_commit():
    if changes := git("status", "--porcelain", "--untracked-files=normal"):
        raise SystemExit(f"results belong to a commit, so commit or remove these:\n{changes}")
    return git("rev-parse", "HEAD")


def execute(command, log):
    """Returns true if the command passes. Its processes end with the command or this program."""
    # The guard's input ends with this process, even by `kill -9`.
    with subprocess.Popen(["sh", "-c", "read _; kill -KILL 0"], stdin=subprocess.PIPE,
                          preexec_fn=os.setpgrp) as guard, open(log, "w") as output:
        process = subprocess.Popen(command, shell=True, stdin=subprocess.DEVNULL, stdout=output,
                                   stderr=output, preexec_fn=lambda: os.setpgid(0, guard.pid))
        try:
            return process.wait(COMMAND_TIMEOUT) == 0
        except subprocess.TimeoutExpired:
            print(f"it has not ended within {COMMAND_TIMEOUT} s", file=output)
            return False


class Journal:
    """The results of the commit in the current directory. They lie in a folder of its name."""

    def __init__(self, place, checks):
        self.checks, self.commit = checks, clean_commit()
        self.folder = pathlib.Path(place, self.commit)
        self.folder.mkdir(parents=True, exist_ok=True)
        self.lock = open(pathlib.Path(place, "lock"), "w")
        try:
            fcntl.flock(self.lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.lock.close()
            raise SystemExit("the checks are running already; end that run first") from None
        file = self.folder / "results.json"
        # `runs` has every result of a command, and `ended` the checks that have no command left.
        saved = json.loads(file.read_text()) if file.exists() else {"runs": [], "ended": []}
        self.runs, self.ended = saved["runs"], set(saved["ended"])

    def save(self):
        results = json.dumps({"runs": self.runs, "ended": sorted(self.ended)}, indent=1)
        for name, text in [("results.json", results), ("results.md", self.table())]:
            with open(self.folder / "new", "w") as file:
                print(text, file=file, flush=True)
                os.fsync(file.fileno())
            os.replace(file.name, self.folder / name)

    def latest(self, check):
        return {run["command"]: run for run in self.runs if run["check"] == check.name}

    def output(self, run):
        return (self.folder / run["log"]).read_text(errors="replace")

    def require_same_commit(self):
        if (commit := clean_commit()) != self.commit:
            raise SystemExit(f"the checks began on {self.commit}, and the tree is now at {commit}. "
                             "Go back to go on, or run them again to begin anew")

    def run(self, check):
        for command in check.commands(lambda command: self.latest(check)[command]):
            if not self.latest(check).get(command, {}).get("passed"):
                self.ended.discard(check.name)
                self.save()
                self.attempt(check, command)
        self.ended.add(check.name)
        self.save()

    def attempt(self, check, command):
        log = self.folder / f"{len(self.runs) + 1:03}-{check.name}.log"
        print(f"{time.strftime('%H:%M')} {check.name}: {command:.80} > {log}", flush=True)
        self.require_same_commit()
        begun = time.monotonic()
        passed = execute(command, log)
        self.require_same_commit()
        self.runs.append({"check": check.name, "command": command, "passed": passed,
                          "seconds": time.monotonic() - begun, "log": log.name})
        self.save()
        if not passed:
            lines = self.output(self.runs[-1]).splitlines()[-12:]
            print("FAILED:", *(line[:200] for line in lines), sep="\n    ", flush=True)

    def outcome(self, check):
        """Returns the result of a check as a word or two, and its details."""
        latest = self.latest(check).values()
        if failed := [run["log"] for run in latest if not run["passed"]]:
            return "FAILED", f"see {', '.join(failed)}"
        if check.name not in self.ended:
            return "unfinished" if latest else "not run", ""
        details = check.summary("\n".join(map(self.output, latest)))
        # A failure that does not repeat may be a rare fault.
        if earlier := [run["log"] for run in self.runs
                       if run["check"] == check.name and not run["passed"]]:
            details += f"; only when repeated, after {', '.join(earlier)}"
        return "passed", details

    def table(self):
        lines = [f"Long checks of commit {self.commit[:12]}, on {os.cpu_count()} processors:", "",
                 "| check | result | details | minutes |", "|---|---|---|--:|"]
        for check in self.checks:
            minutes = sum(run["seconds"] for run in self.latest(check).values()) / 60
            lines.append(f"| {check.name} | {' | '.join(self.outcome(check))} | {minutes:.0f} |")
        return "\n".join(lines)
