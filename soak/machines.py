"""Machines as network namespaces. A node asks clients on its own machine for no TLS, and over HTTP
for no password. So only a client on another machine shows that a set-up works."""

import os
import pathlib
import subprocess
import sys
import tempfile
import time

TIMEOUT_SECONDS = 60


def enter_own_network(hosts):
    """Runs this program again as the machine 10.0.0.254, in which `hosts` gives each name its
    addresses. All its processes and files end with it. Returns an empty folder."""
    if os.getpid() != 1:
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--fork",
                              "--kill-child", *sys.orig_argv])
    os.environ["PATH"] += ":/usr/sbin"
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            del os.environ[name]
    # Without this, a name in /etc/hosts has only its first address.
    os.environ["RESOLV_MULTI"] = "on"
    lines = "".join(f"{address} {name}\n" for name in hosts for address in hosts[name])
    subprocess.run(["sh", "-ec", """
        mount -t tmpfs tmpfs /run
        cat > /run/hosts
        mount --bind /run/hosts /etc/hosts
        ip link set lo up
        ip link add machines up type bridge
        ip address add 10.0.0.254/16 dev machines
    """], input=f"127.0.0.1 localhost\n{lines}", text=True, check=True)
    return pathlib.Path(tempfile.mkdtemp(dir="/run"))


class Process:
    """A script that runs in the background."""

    def __init__(self, words, folder, environment):
        self.log = pathlib.Path(tempfile.mkstemp(dir=folder, suffix=".log")[1])
        self.log.write_text(f"$ {words[-1]}\n")
        self.begin = self.log.stat().st_size
        with self.log.open("a") as log:
            self.process = subprocess.Popen(words, cwd=folder, env=os.environ | environment,
                                            stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def output(self):
        return self.log.read_bytes()[self.begin:].decode(errors="replace")

    def finish(self, status=0):
        """Waits for the end, which must have this exit status. Returns the output."""
        assert self.process.wait(TIMEOUT_SECONDS) == status, self.log.read_text()
        return self.output()


class Shell:
    """A shell in `folder`, on a new machine if there is an `address`. Each of its scripts begins
    with the lines of `profile`."""

    def __init__(self, folder, address=None, profile=""):
        self.folder, self.profile = folder, profile
        self.enter = []
        folder.mkdir(exist_ok=True)
        if address:
            self.run(f"""
                ip netns add {address}
                ip link add to-{address} up master machines type veth peer eth0 netns {address}
                nsenter --net=/run/netns/{address} sh -ec '
                    ip address add {address}/16 dev eth0; ip link set eth0 up; ip link set lo up'
            """)
            self.enter = ["nsenter", f"--net=/run/netns/{address}"]

    def start(self, script, **environment):
        words = ["bash", "-e", "-O", "expand_aliases", "-c", f"{self.profile}\n{script}"]
        return Process([*self.enter, *words], self.folder, environment)

    def run(self, script, **environment):
        """Runs a script that must succeed, and returns its output."""
        return self.start(script, **environment).finish()

    def wait_for(self, script, text, **environment):
        """Repeats a script until its output has the text."""
        until(lambda: self.run(f"({script}) || true", **environment), text)


def until(read, text):
    """Waits until `read()` returns something with the text in it."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while text not in (found := read()):
        assert time.monotonic() < deadline, f"`{text}` is not in: {found}"
        time.sleep(0.1)
