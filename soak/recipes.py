"""Follows the recipes of the docs with TLS and a password, on machines in a network of their own.
Every command and configuration is read from its page. `./test recipes` installs what this needs.

Usage: recipes.py BINARY SETUP...

A set-up is `three_machines`, `two_machines` or `chart`. The chart needs Helm, and `./test chart` runs it.
"""

import concurrent.futures
import os
import pathlib
import re
import shlex
import shutil
import signal
import ssl
import sys
import textwrap
import traceback
import urllib.request

import redis
import yaml

from machines import Shell, enter_own_network, until

ROOT = pathlib.Path(__file__).resolve().parent.parent
PASSWORD = "a-password-for-the-recipes"
NODES = {f"node-{number}": f"10.0.0.{number}" for number in (1, 2, 3)}
PAIR = {f"node-{number}.example": f"10.0.1.{number}" for number in (1, 2)}
PODS = {f"tombolo-{number}": f"10.0.2.{number + 1}" for number in range(3)}
HOSTS = {name: [address] for name, address in (NODES | PAIR).items()}
HOSTS |= {f"{pod}.tombolo-nodes": [address] for pod, address in PODS.items()}
HOSTS |= {"tombolo.example": NODES.values(), "tombolo": PODS.values(),
          "tombolo-nodes": PODS.values()}


def quoted(page, text):
    """Returns the one block or span of code on a page that has the text. `…` is the password."""
    pattern = r"^ *```\w*\n(.*?)^ *```|\n\n((?: {4}[^\n]*\n)+)|`([^`]+)`"
    found = re.findall(pattern, (ROOT / "docs" / page).read_text(), re.DOTALL | re.MULTILINE)
    found = {"".join(code) for code in found if text in "".join(code)}
    assert len(found) == 1, f"docs/{page} has `{text}` in {len(found)} places"
    return textwrap.dedent(found.pop()).replace("…", PASSWORD)


def start_prometheus(shell, configuration, port):
    """Returns a function that waits until Prometheus has scraped three nodes that serve."""
    shutil.copy(ROOT / "ops/prometheus/alerts.yml", shell.folder)
    (shell.folder / "prometheus.yml").write_text("global: {scrape_interval: 1s}\n" + configuration)
    shell.start(f"exec prometheus --config.file=prometheus.yml --storage.tsdb.path=series "
                f"--web.listen-address=127.0.0.1:{port}")
    query = 'count(max_over_time(tombolo_serving{job="tombolo"}[5m]) == 1)'
    ask = f"curl -s 127.0.0.1:{port}/api/v1/query --data-urlencode 'query={query}'"
    return lambda: shell.wait_for(ask, ',"3"]')


def three_machines(folder):
    """docs/how-to/cluster.md, and then the recipes that need such a cluster."""
    plain = Shell(folder)
    plain.run(quoted("how-to/cluster.md", "certs init").replace("--host", "--host tombolo.example --host"))
    shutil.copy(folder / "certs/ca.pem", folder)
    configuration = quoted("how-to/monitor.md", "scrape_configs")
    wait_for_prometheus = start_prometheus(plain, configuration, 9090)
    machines = {name: Shell(folder, address) for name, address in NODES.items()}
    nodes = []
    for name, address in NODES.items():
        settings = quoted("how-to/cluster.md", "data-dir =") + quoted("how-to/failover.md", "sentinel =")
        settings = settings.replace("node-1", name).replace("/etc/tombolo", "certs")
        settings = settings.replace('advertise = "10.0.0.1', f'advertise = "{address}')
        (folder / f"{name}.toml").write_text(settings.replace("/var/lib/tombolo", name))
        serve = f"exec tombolo serve --config {name}.toml --name {name}"
        nodes.append(machines[name].start(serve))
    operator = Shell(folder, profile=quoted("how-to/cluster.md", "alias redis-cli"))
    operator.wait_for("tombolo status", "healthy: all 3 nodes")
    assert "PONG" in plain.run(f"echo {PASSWORD} | " + quoted("how-to/cluster.md", "--askpass"))
    # Otherwise all that follows could pass without TLS or the password.
    assert "TLS" in plain.run("redis-cli -h node-1 -p 7379 ping || true")
    assert "NOAUTH" in operator.run("unset REDISCLI_AUTH; redis-cli get key")
    assert "--ca FILE" in plain.run("tombolo status --http node-1:7380 || true")
    move_from_redis(folder, operator)
    commands(plain, operator)
    # On a node's own machine, only the commands that ask other nodes need more.
    machines["node-1"].run(quoted("how-to/resolve-conflicts.md", "create practice"))
    machines["node-1"].run(quoted("how-to/resolve-conflicts.md", "cart:17 tent"))
    assert "--ca FILE" in machines["node-1"].run("tombolo verify || true")
    wait_for_prometheus()
    failover(plain, nodes[0])


def start_redis(folder):
    """Starts a Redis and three Sentinels, which want TLS, a certificate and a password."""
    shell = Shell(folder)
    shell.run("""
        tombolo certs --dir redis init
        tombolo certs --dir redis issue client
        tombolo certs --dir redis issue server --host=10.0.0.{5,6,7}
        for host in 10.0.0.{5,6,7}; do ip address add $host/16 dev machines; done
    """)
    options = ("--port 0 --requirepass of-redis --tls-replication yes --tls-ca-cert-file "
               "redis/ca.pem --tls-cert-file redis/server.pem --tls-key-file redis/server-key.pem")
    servers = [shell.start(f"exec redis-server {options} --bind 10.0.0.5 --tls-port 6379 "
                           "--dbfilename old.rdb --repl-diskless-sync-delay 0")]
    until(servers[0].output, "Ready to accept")
    for host in ("10.0.0.5", "10.0.0.6", "10.0.0.7"):
        (folder / host).write_text("sentinel monitor old 10.0.0.5 6379 2\n"
                                   "sentinel auth-pass old of-redis\n")
        servers.append(shell.start(
            f"exec redis-server {host} --sentinel {options} --bind {host} --tls-port 26379"))
    return servers


def move_from_redis(folder, operator):
    page = "how-to/from/redis.md"
    servers = start_redis(folder)
    profile = quoted(page, "OLD=").replace(f"REDISCLI_AUTH={PASSWORD}", "REDISCLI_AUTH=of-redis")
    shell = Shell(folder, profile=profile)
    old = 'redis-cli $CLI_TLS -u "$OLD"'
    shell.wait_for(f"{old} pubsub numsub __sentinel__:hello", "3")
    shell.run(f"{old} set before 1")
    shell.run(quoted(page, '"$NEW" --dry-run'))
    following = shell.start("exec " + quoted(page, '$SOURCE_TLS --resp "$NEW"\n'))
    until(following.output, "in sync")
    assert "equal" in shell.run(quoted(page, '"$NEW" --compare'))
    until(following.output, "warning: Sentinels")
    shell.run(f"{old} set meanwhile 2")
    shell.run(quoted(page, "for sentinel in"))
    until(following.output, "safe to move")
    assert shell.run(quoted(page, "CLIENT PAUSE 8")) == "OK\n"
    following.process.send_signal(signal.SIGINT)
    following.finish()
    shell.run(quoted(page, "SHUTDOWN SAVE"))
    for server in servers:
        server.finish()
    assert operator.run("redis-cli mget before meanwhile") == "1\n2\n"
    shell.run(quoted(page, "tombolo export"))
    assert b"meanwhile" in (folder / "dump.rdb").read_bytes()


def commands(plain, operator):
    """The commands that other pages show for a running cluster."""
    operator.run(quoted("how-to/backups.md", "tombolo backup"))
    operator.run("redis-cli del before\n" + quoted("how-to/backups.md", "tombolo restore"))
    assert operator.run("redis-cli get before") == "1\n"
    operator.run(quoted("how-to/backups.md", "redis-cli --rdb dump.rdb"))
    assert "equal" in operator.run(quoted("how-to/recover.md", "tombolo verify"))
    operator.run(quoted("how-to/upgrade.md", "upgrade finish"))
    strict = quoted("how-to/choose-a-mode.md", "TOMBOLO CREATE jobs").splitlines()[-1]
    assert operator.run(strict) == "OK\n"
    assert operator.run(quoted("how-to/security.md", "SETUSER shop")).startswith("OK\nOK\n")
    operator.run("redis-cli acl setuser report +tombolo")
    assert '"healthy"' in plain.run(quoted("reference/http.md", "curl --cacert"), PASSWORD="another one")
    for path in ("NODE:7380/ready?", "ca.pem https://NODE"):
        plain.wait_for(quoted("how-to/troubleshoot.md", path).replace("NODE", "node-2"), '"ready": true')


def failover(shell, first_node):
    """Every client of docs/how-to/failover.md goes on when its node is killed."""
    def start_haproxy(name, port):
        recipe = quoted("how-to/failover.md", f"listen {name}").replace("/etc/haproxy/", "")
        recipe = recipe.replace("*:6379", f"*:{port}") + "    option log-health-checks\n"
        (shell.folder / f"{name}.cfg").write_text(recipe)
        return shell.start(f"exec haproxy -db -f {name}.cfg")

    balancer = start_haproxy("tombolo", 6379)
    spreader = start_haproxy("spread", 6380)
    ca_file = str(shell.folder / "ca.pem")
    url = quoted("how-to/failover.md", "rediss://").replace("PASSWORD", PASSWORD)
    sentinel = {"redis": redis, "password": PASSWORD}
    exec(quoted("how-to/failover.md", "redis.Sentinel").replace("ca.pem", ca_file), sentinel)
    clients = [sentinel["client"], redis.from_url(url, ssl_ca_certs=ca_file),
               redis.Redis("localhost", password=PASSWORD, ssl=True, ssl_ca_certs=ca_file)]
    (shell.folder / "list.js").write_text(f"""
        const [fs, Redis, password] = [require("fs"), require("ioredis"), "{PASSWORD}"];
        {quoted("how-to/failover.md", "new Redis(")}
        client.on("ready", () => client.info("server").then(console.log));
    """)
    ioredis = shell.start("exec node list.js", NODE_PATH=os.environ["TOMBOLO_TEST_NODE_PATH"])

    def reached(client):
        try:
            client.connection_pool.disconnect()
            return client.info("server")["node"]
        except redis.ConnectionError as error:
            return repr(error)

    # HAProxy uses a node before its first check, so a client that gets through proves little.
    for server in ("n1", "n2", "n3"):
        until(spreader.output, f"spread/{server} succeeded, reason: Layer7")
    until(balancer.output, "tombolo/n1 succeeded, reason: Layer7")
    for server in ("n2", "n3"):
        until(balancer.output, f"tombolo/{server} failed, reason: Layer7")
    spread = redis.Redis("localhost", 6380, password=PASSWORD, ssl=True, ssl_ca_certs=ca_file)
    nodes_of_one_machine = {reached(spread) for _ in range(6)}
    assert nodes_of_one_machine in [{node} for node in NODES], nodes_of_one_machine
    for node in ("node-1", "node-2"):
        until(ioredis.output, f"node:{node}")
        for client in clients:
            until(lambda: reached(client), node)
        first_node.process.kill()
    until(balancer.output, "tombolo/n1 is DOWN")
    until(spreader.output, "spread/n1 is DOWN")
    until(lambda: reached(spread), "node-")


def two_machines(folder):
    """The last of the three set-ups in docs/how-to/security.md."""
    shell = Shell(folder)
    secret = shell.run(quoted("how-to/security.md", "once for the secret")).strip()
    settings = quoted("how-to/security.md", "# node.toml").replace("what tombolo secret printed", secret)
    settings = settings.replace("what it printed the second time", PASSWORD)
    init, issue, serve, ping = quoted("how-to/security.md", "certs init").splitlines()
    shell.run(init)
    for name, address in PAIR.items():
        node = name.removesuffix(".example")
        shell.run(issue.replace("node-1", node))
        own = settings.replace('advertise = "node-1', f'advertise = "{node}')
        (folder / f"{node}.toml").write_text(own)
        command = serve.replace("node-1", node).replace("node.toml", f"{node}.toml")
        Shell(folder, address).start(f"exec {command} --name {node}")
    shell.wait_for(quoted("how-to/security.md", "tombolo status --http"), "healthy: all 2 nodes")
    shell.wait_for(f"echo {PASSWORD} | {ping}", "PONG")


class Kubernetes:
    """Gives the containers of a chart what Kubernetes would: variables, volumes and an address."""

    def __init__(self, shell):
        self.shell = shell
        self.secrets = {}
        self.config_maps = {}

    def follow(self, recipe):
        """Runs a recipe. Returns the words of its `helm install`, which it does not run."""
        for line in recipe.replace("\\\n", "").splitlines():
            if line.startswith("tombolo"):
                self.shell.run(line)
                continue
            words = self.shell.run(f"printf '%s\\n' {line}").splitlines()
            if words[:2] == ["helm", "install"]:
                return words
            assert words[:4] == ["kubectl", "create", "secret", "generic"], line
            secret = self.secrets[words[4]] = {}
            for flag, key, value in (word.split("=", 2) for word in words[5:]):
                is_file = flag == "--from-file"
                secret[key] = (self.shell.folder / value).read_text() if is_file else value

    def render(self, install, *options):
        """Returns the objects of the chart."""
        words = ["helm", "template", install[2], str(ROOT / "ops/helm/tombolo"), *install[4:]]
        text = self.shell.run(shlex.join([*words, "--kube-version=1.30.0", *options]))
        return [it for it in yaml.safe_load_all(text) if it]

    def apply(self, objects, kind):
        """Keeps the ConfigMaps among the objects, and returns the pod of the one of this kind."""
        maps = [it for it in objects if it["kind"] == "ConfigMap"]
        self.config_maps |= {it["metadata"]["name"]: it["data"] for it in maps}
        return next(it for it in objects if it["kind"] == kind)["spec"]["template"]

    def variables(self, name, container):
        image = re.search("^ENV (.*)", (ROOT / "ops/docker/Dockerfile").read_text(), re.MULTILINE)
        variables = dict(word.split("=") for word in image[1].split())
        for source in container.get("envFrom", []):
            variables |= self.config_maps[source["configMapRef"]["name"]]
        for variable in container["env"]:
            match variable:
                case {"valueFrom": {"secretKeyRef": secret}}:
                    value = self.secrets[secret["name"]][secret["key"]]
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    value = name if path == "metadata.name" else ""
                case _:
                    value = expand(variable["value"], variables)
            variables[variable["name"]] = value
        return variables

    def start(self, machine, name, pod, container, arguments=None):
        """Starts a container of a pod. Its mounts are below a folder with the pod's name."""
        secrets = {volume["name"]: volume["secret"] for volume in pod["spec"]["volumes"]}
        mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
        for path, volume in mounts.items():
            folder = machine.folder / f"{name}{path}"
            folder.mkdir(parents=True, exist_ok=True)
            if secret := secrets.get(volume):
                content = self.secrets[secret["secretName"]]
                for item in secret.get("items", [{"key": key, "path": key} for key in content]):
                    (folder / item["path"]).write_text(content[item["key"]])

        def mounted(text):
            return f"{machine.folder}/{name}{text}" if text.startswith(tuple(mounts)) else text

        variables = {key: mounted(it) for key, it in self.variables(name, container).items()}
        arguments = arguments or container.get("args", ["serve"])
        words = [mounted(expand(word, variables)) for word in arguments]
        return machine.start(f"exec tombolo {shlex.join(words)}", **variables)


def expand(text, variables):
    return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)


def probe(address, container, request):
    """Returns the outcome of a probe. Like the kubelet, it does not check the certificate."""
    port = next(it["containerPort"] for it in container["ports"] if it["name"] == request["port"])
    url = f"{request['scheme'].lower()}://{address}:{port}{request['path']}"
    try:
        with urllib.request.urlopen(url, timeout=5, context=ssl._create_unverified_context()):
            return "passes"
    except OSError as error:
        return f"{url}: {error}"


def chart(folder):
    """The chart with the TLS of docs/how-to/kubernetes.md: pods, probes, Prometheus and the Job."""
    assert shutil.which("helm"), "helm is missing. Install it: https://helm.sh/docs/intro/install/"
    shell = Shell(folder)
    cluster = Kubernetes(shell)
    cluster.follow(quoted("how-to/kubernetes.md", "--from-literal=password"))
    install = cluster.follow(quoted("how-to/kubernetes.md", "--set tlsSecretName"))
    pod = cluster.apply(cluster.render(install, "--no-hooks"), "StatefulSet")
    [container] = pod["spec"]["containers"]
    notes = pod["metadata"]["annotations"]
    job = {"job_name": "tombolo", "scheme": notes["prometheus.io/scheme"], "static_configs": [
        {"targets": [f"{address}:{notes['prometheus.io/port']}" for address in PODS.values()]}]}
    job |= yaml.safe_load(quoted("how-to/kubernetes.md", "tls_config"))
    wait_for_prometheus = start_prometheus(shell, yaml.dump({"scrape_configs": [job]}), 9091)
    machines = {name: Shell(folder, address) for name, address in PODS.items()}
    for name, machine in machines.items():
        cluster.start(machine, name, pod, container)
    for address in PODS.values():
        for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
            until(lambda: probe(address, container, container[kind]["httpGet"]), "passes")
    write = "redis-cli --tls --cacert certs/ca.pem -h tombolo -p 7379 set key value"
    assert shell.run(write, REDISCLI_AUTH=cluster.secrets["tombolo"]["password"]) == "OK\n"
    _, _, name, _, _, *verify = quoted("how-to/kubernetes.md", "/tombolo verify").split()
    assert "equal" in cluster.start(machines[name], name, pod, container, verify).finish()
    wait_for_prometheus()

    # A hook runs before the release changes, so it sees the ConfigMaps of the running revision.
    smaller = cluster.render(install, "--set=replicas=2")
    hooks = [it for it in smaller if "helm.sh/hook" in it["metadata"].get("annotations", {})]
    hook = cluster.apply(hooks, "Job")
    for step in hook["spec"]["initContainers"] + hook["spec"]["containers"]:
        cluster.start(shell, "shrink", hook, step).finish()
    until(lambda: probe(PODS["tombolo-2"], container, container["livenessProbe"]["httpGet"]),
          "refused")


def main():
    binary = pathlib.Path(sys.argv[1]).resolve()
    setups = {it.__name__: it for it in (three_machines, two_machines, chart)}
    chosen = sys.argv[2:]
    if not chosen or not set(chosen) <= set(setups):
        sys.exit(f"recipes: name one or more set-ups after the binary: {', '.join(setups)}")
    folder = enter_own_network(HOSTS)
    (folder / "tombolo").symlink_to(binary)
    os.environ["PATH"] = f"{folder}:{os.environ['PATH']}"
    # The set-ups run side by side, because each mostly waits.
    with concurrent.futures.ThreadPoolExecutor() as pool:
        runs = {name: pool.submit(setups[name], folder / name) for name in chosen}
    failures = {name: run.exception() for name, run in runs.items() if run.exception()}
    for name, failure in failures.items():
        for log in (folder / name).glob("*.log"):
            if "exec " in (text := log.read_text()):
                print(*text.splitlines()[:2], "…", *text.splitlines()[-8:], sep="\n")
        traceback.print_exception(failure, file=sys.stdout)
    if failures:
        sys.exit(f"recipes: failed: {', '.join(failures)}")
    print(f"recipes: passed, with TLS and a password: {', '.join(chosen)}")


if __name__ == "__main__":
    main()
