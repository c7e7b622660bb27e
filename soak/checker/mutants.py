"""Shows that the checker catches servers with deliberate bugs.

Each mutant is the server with one line changed. The repository is copied to `target/wrong-builds`,
where each mutant is built in turn. Arguments choose mutants by parts of their names.
"""

import dataclasses
import os
import pathlib
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
COPY = ROOT / "target/wrong-builds"
# Number of runs within which the checker must catch a mutant.
RUNS = 3


@dataclasses.dataclass
class Mutant:
    name: str
    # The rounds of faults that show the mistake.
    faults: str
    # The file below `crates`, the text that it must have exactly once, and the replacement.
    file: str
    right: str
    wrong: str

    def original(self):
        text = (ROOT / "crates" / self.file).read_text()
        if text.count(self.right) != 1:
            raise SystemExit(f"mutant `{self.name}`: its text is {text.count(self.right)} times in "
                             f"{self.file}; write it anew for what the code says now")
        return text


MUTANTS = [
    Mutant("the server reads without a barrier", "cut",
           "tombolo-server/src/resp/session/mod.rs",
           "table.barrier(timeout).await", "Ok(())"),
    Mutant("a node without a leader answers reads", "cut-leader,cut-leader",
           "tombolo-node/src/strict/requests.rs",
           "self.group().want();\n                tokio::select!",
           "if call.is_none() { return Ok(super::state::executed_reply(&[])); } "
           "self.group().want(); tokio::select!"),
    Mutant("an uncertain write is repeated or refused", "deaf,deaf,cut-leader",
           "tombolo-node/src/strict/requests.rs",
           "Reply::Uncertain if call.is_some()", "Reply::Uncertain if false"),
    Mutant("WATCH misses a write of the same round", "kill,pause",
           "tombolo-data/src/transaction/mod.rs", "!condition.keys().any(is_written) && ", ""),
]


def copy_sources():
    """Copies the files that have changed, so that cargo rebuilds little."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
        source, copy = ROOT / name, COPY / name
        if source.is_file() and not (copy.exists() and copy.read_bytes() == source.read_bytes()):
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(source.read_bytes())


def violation(faults, runs):
    """Builds the copy, and returns the first violation that the checker finds in a history."""
    subprocess.run(["cargo", "build", "--quiet", "--profile", "demo", "--target-dir", "target",
                    "--config", 'build.rustflags=["-Awarnings"]'], cwd=COPY, check=True)
    for seed in range(runs):
        run = subprocess.run(
            [sys.executable, "-B", ROOT / "soak/histories.py", "--faults", faults, "--seed", str(seed),
             "--binary", COPY / "target/demo/tombolo"],
            env=os.environ | {"TMPDIR": str(COPY / "target")}, capture_output=True, text=True)
        # A run that merely fails, as by a timeout, says nothing about the checker.
        for line in run.stdout.splitlines():
            if line.startswith("VIOLATION in "):
                return line
        if run.returncode:
            raise SystemExit(f"the run has failed in another way:\n{run.stdout}{run.stderr}")
    return None


def main(names):
    chosen = [it for it in MUTANTS if not names or any(name in it.name for name in names)]
    if not chosen:
        raise SystemExit(f"no mutant is called that; their names are in {__file__}")
    copy_sources()
    originals = [mutant.original() for mutant in chosen]
    # A server that is wrong already would seem to catch every mutant.
    if found := violation("cut-leader,pause-leader,deaf,kill", 1):
        raise SystemExit(f"without any mutant: {found}")
    survivors = 0
    for mutant, original in zip(chosen, originals):
        file = COPY / "crates" / mutant.file
        file.write_text(original.replace(mutant.right, mutant.wrong))
        found = violation(mutant.faults, RUNS)
        file.write_text(original)
        survivors += not found
        print(f"{mutant.name}: {found or 'NOT CAUGHT'}", flush=True)
    if survivors:
        raise SystemExit(f"{survivors} mutants were not caught")


if __name__ == "__main__":
    main(sys.argv[1:])
