"""Forks with a running mirror. Shows the mirror of one process, and leaves the other one idle.

    forked_mirror.py parent|child PREFIX URL...

Both processes end when the standard input is closed.
"""

import os
import sys
import threading
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[4] / "examples"))
from mirror import Mirror, show_changes

shown, prefix, *urls = sys.argv[1:]
mirror = Mirror(prefix, urls)
while not mirror.is_current():
    time.sleep(0.01)
role = "parent" if os.fork() else "child"
if role == shown:
    threading.Thread(target=show_changes, args=[mirror], daemon=True).start()
sys.stdin.read()
os._exit(0)
