"""Tests of `journal.py`, with commands of the shell as checks."""

import contextlib
import io
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest

from journal import Check, Journal, git

COMMIT = "git -c user.name=a -c user.email=a@b commit -q --no-gpg-sign --allow-empty -m a"


def run(*commands):
    """Runs one check, whose details are its output. Returns its result."""
    check = Check("check", lambda _: commands, lambda output: " ".join(output.split()))
    journal = Journal("target", [check])
    with journal.lock, contextlib.redirect_stdout(io.StringIO()):
        journal.run(check)
    return journal.outcome(check)


class Tests(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        os.chdir(folder.name)
        git("init", "-q")
        pathlib.Path(".gitignore").write_text("/target\n")
        git("add", ".")
        subprocess.run(COMMIT, shell=True, check=True)

    def test_a_killed_run_leaves_no_process_and_goes_on_with_its_command(self):
        commands = ["echo once >> target/count; cat target/count",
                    "test -e target/again || { exec > target/pipe; echo begun; sleep 600; }"]
        os.mkdir("target")
        os.mkfifo("target/pipe")
        first = subprocess.Popen(
            [sys.executable, "-B", "-c", f"import journal_test; journal_test.run(*{commands})"],
            env=os.environ | {"PYTHONPATH": sys.path[0]})
        with open("target/pipe") as pipe:
            self.assertEqual(pipe.readline(), "begun\n")
            self.assertRaisesRegex(SystemExit, "running already", run, *commands)
            first.kill()
            first.wait()
            # The pipe ends with the last process that has it.
            subprocess.run("cat", stdin=pipe, timeout=60)
        pathlib.Path("target/again").touch()
        self.assertEqual(run(*commands), ("passed", "once"))
        self.assertEqual(pathlib.Path("target/count").read_text(), "once\n")

    def test_a_failure_is_repeated_and_not_forgotten(self):
        commands = ["test -e target/mended", "echo fine"]
        self.assertEqual(run(*commands), ("FAILED", "see 001-check.log"))
        self.assertEqual(run("echo fine")[0], "FAILED")
        pathlib.Path("target/mended").touch()
        self.assertEqual(run(*commands),
                         ("passed", "fine; only when repeated, after 001-check.log"))

    def test_results_belong_to_one_clean_commit(self):
        counts = "echo run >> target/count; cat target/count"
        self.assertEqual(run(counts), ("passed", "run"))
        self.assertRaisesRegex(SystemExit, "is now at", run, COMMIT)
        self.assertEqual(run(counts), ("passed", "run run"))
        self.assertRaisesRegex(SystemExit, "commit or remove", run, "touch stray")
        self.assertRaisesRegex(SystemExit, "commit or remove", run, counts)
        os.remove("stray")
        self.assertRaisesRegex(SystemExit, "commit or remove", run, "touch stray")


if __name__ == "__main__":
    unittest.main()
