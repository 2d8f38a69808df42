"""The life of tenants on a large node: the CPU of each change beside that of a weight, the CPU at
rest, and the memory afterwards.

All sites are served over TLS with a wildcard certificate. There is a group of four backends for ten
sites, and every fifth group has a backend with a DNS name. No backend is checked: checks cost what
their number and interval say.
"""

import http.client
import json
import statistics
import subprocess
import time
from collections import defaultdict

from changing import AUTHORIZATION, TOKEN
from comparison import cpu
from comparison.contestants import BACKEND_PORT
from comparison.host import BenchError, find_tool
from many_sites.proxies import ADMIN_PORT, PORT, TUNNEL_PORT

SITES = 50_000
ROUNDS = 20
WEIGHT = "a weight"
COST_LIMIT = 5
IDLE_LIMIT_PERCENT = 1
MEMORY_LIMIT = 1.5
START_SECONDS_MAX = 300
# weir returns free memory to the system 5 s after a change.
SETTLE_SECONDS = 8
IDLE_SECONDS = 20
# For what follows the response to a change, such as freeing the former table.
AFTERMATH_SECONDS = 0.02


def backends_of(group):
    addresses = [f"127.{1 + group // 250}.{group % 250}.{1 + n}:{BACKEND_PORT}" for n in range(4)]
    if group % 5 == 0:
        addresses[3] = f"localhost:{40_000 + group}"
    return ", ".join(
        f'{{ id = "b{number}", address = "{address}", labels = ["gpu"] }}'
        for number, address in enumerate(addresses)
    )


def configuration(sites, keys, certificate):
    groups = sites // 10
    entries = ",\n".join(f'{{ key = "t{key}", group = "g{key % groups}" }}' for key in range(keys))
    text = [
        f"""workers = 1
admin = {{ address = "127.0.0.1:{ADMIN_PORT}", token = "{TOKEN}" }}
acme = {{ directory = "https://127.0.0.1:1/", storage = "{certificate}.acme" }}
dns = {{ refresh = "1h" }}

[[certificate]]
cert_file = "{certificate}"

[[listener]]
name = "http"
address = "127.0.0.1:{PORT}"

[[listener]]
name = "https"
address = "127.0.0.1:{TUNNEL_PORT}"
tls = {{}}

[[shard]]
name = "by-tenant"
key = {{ header = "x-tenant" }}
map = [{entries}]

[[site]]
name = "api"
hosts = "api.tenants.net"
shard = "by-tenant"
route = [{{ path_prefix = "/gpu/", group = "g1", require = "gpu" }}]
"""
    ]
    for site in range(sites):
        hosts = f"h{site}.tenants.net"
        text.append(f'[[site]]\nname = "s{site}"\nhosts = "{hosts}"\ngroup = "g{site % groups}"\n')
    for number in range(ROUNDS):
        backends = f'["127.250.0.{1 + number}:{BACKEND_PORT}"]'
        text.append(f'[[group]]\nname = "old{number}"\ncheck = false\nbackends = {backends}\n')
    for group in range(groups):
        backends = backends_of(group)
        text.append(f'[[group]]\nname = "g{group}"\ncheck = false\nbackend = [{backends}]\n')
    return "".join(text)


def changes_of_round(number):
    """Yields what each change is, with its method, path and body."""

    def weight(value):
        return "PUT", "groups/g2/backends/b0/weight", {"weight": 2 + 3 * number + value}

    backend = {"address": f"127.251.0.{1 + number}:{BACKEND_PORT}", "labels": ["gpu"]}
    site = {"hosts": f"new{number}.tenants.net", "group": "g3"}
    rule = {"key": {"header": "x-region"}, "modulo": ["g3", "g4"]}
    entry = "shards/by-tenant/map"
    yield WEIGHT, *weight(0)
    yield "a new site with TLS", "PUT", f"sites/new{number}", site
    yield "removing a site with TLS", "DELETE", f"sites/s{100 + number}", None
    yield "removing a group", "DELETE", f"groups/old{number}", None
    yield "a backend with required labels", "PUT", f"groups/g1/backends/new{number}", backend
    yield "a backend beside DNS names", "PUT", f"groups/g5/backends/new{number}", backend
    yield WEIGHT, *weight(1)
    yield "a new entry of a map", "PUT", f"{entry}/new{number}", {"group": "g3"}
    yield "removing an entry", "DELETE", f"{entry}/t{100 + number}", None
    handover = {"group": "g4", "handover": "10m"}
    yield "moving an entry with a handover", "PUT", f"{entry}/t{10 + number}", handover
    yield "a new shard rule", "PUT", f"shards/new{number}", rule
    yield "starting a trial of a site", "PATCH", f"sites/s{10 + number}?trial=1h", {"group": "g4"}
    yield "a weight during a trial", *weight(2)
    yield (
        "a new site during a trial",
        "PUT",
        f"sites/during{number}",
        site | {"hosts": f"during{number}.tenants.net"},
    )
    yield "ending a trial", "POST", "trial/accept", None


class Node:
    def __init__(self, stage, binary, text):
        path = stage.workdir / "tenants.toml"
        path.write_text(text)
        self.output = stage.workdir / "tenants.out"
        self.process = stage.start([binary, "run", "-c", path], "0,1", self.output)
        self.admin = http.client.HTTPConnection("127.0.0.1", ADMIN_PORT, timeout=START_SECONDS_MAX)
        deadline = time.monotonic() + START_SECONDS_MAX
        while self.process.poll() is None and time.monotonic() < deadline:
            try:
                # Until every name is resolved, the node is still making its first tables.
                self.ask("GET", "/ready")
                return
            except (OSError, BenchError):
                self.admin.close()
                time.sleep(0.2)
        raise BenchError(f"weir did not start: {self.output.read_text()[-500:]}")

    def ask(self, method, path, value=None):
        headers = {"content-type": "application/json", **AUTHORIZATION}
        target = path if path.startswith("/") else f"/v1/{path}"
        self.admin.request(method, target, value and json.dumps(value), headers)
        response = self.admin.getresponse()
        body = response.read()
        if response.status >= 300:
            raise BenchError(f"{method} {path}: {response.status} {body[:300]}")

    def cpu_ms_of(self, work):
        before = cpu.read_cpu(self.process.pid)
        work()
        time.sleep(AFTERMATH_SECONDS)
        return cpu.read_cpu(self.process.pid).since(before).total_us() / 1e3

    def settled_mib(self):
        time.sleep(SETTLE_SECONDS)
        # The admin interface closes idle connections.
        self.admin.close()
        return cpu.read_memory(self.process.pid).resident / 2**20


def wildcard_certificate(stage):
    path = stage.workdir / "tenants.pem"
    request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=tenants"
    names = ["-addext", "subjectAltName=DNS:*.tenants.net"]
    command = [find_tool("openssl", "for a certificate"), *request.split(), *names]
    subprocess.run([*command, "-keyout", path, "-out", path], check=True, capture_output=True)
    return path


def measure(stage, binary, sites):
    keys = sites * 2 // 5
    node = Node(stage, binary, configuration(sites, keys, wildcard_certificate(stage)))
    try:
        fresh = node.settled_mib()
        costs = defaultdict(list)
        for number in range(ROUNDS):
            for what, *request in changes_of_round(number):
                costs[what].append(node.cpu_ms_of(lambda request=request: node.ask(*request)))
        changed = node.settled_mib()
        idle = node.cpu_ms_of(lambda: time.sleep(IDLE_SECONDS)) / (10 * IDLE_SECONDS)
    finally:
        stage.stop(node.process)
    weight = statistics.median(costs.pop(WEIGHT))
    size = f"{sites:,} sites and a map of {keys:,} keys"
    return [
        {"what": f"ms of CPU for {WEIGHT}, {size}, median", "value": weight},
        *(
            {
                "what": f"{what} against a weight, median (at most {max(all_ms):.1f} ms)",
                "value": statistics.median(all_ms) / weight,
                "limit": COST_LIMIT,
            }
            for what, all_ms in costs.items()
        ),
        {"what": "% of a core at rest", "value": idle, "limit": IDLE_LIMIT_PERCENT},
        {"what": "resident MiB of the fresh node", "value": fresh},
        {"what": "after the changes against that", "value": changed / fresh, "limit": MEMORY_LIMIT},
    ]
