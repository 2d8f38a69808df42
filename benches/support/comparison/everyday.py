"""Everyday traffic over TLS: pages, uploads, many headers, and features that cost CPU.

Each proxy has one listener for each kind of site. A figure is the slope between a short and a long
run of h2load, so handshakes do not count.
"""

import json
import random
import re
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass

from . import cpu
from .host import LOAD_CORE, PROXY_CORE, BenchError, require_free_ports
from .load import output_of
from .paired import middle
from .report import Row
from .rounds import in_turns, noting

SITES = ("plain", "tls", "h2", "sink", "json", "gzip", "many", "limit")
FIRST_PORT, PLAIN_PORT, TLS_PORT, SINK_PORT = 8200, 9101, 9102, 9103
PLAIN, TLS, SINK = (f"127.0.0.1:{port}" for port in (PLAIN_PORT, TLS_PORT, SINK_PORT))
MANY = [f"127.1.{i // 250}.{i % 250 + 1}:{PLAIN_PORT}" for i in range(1000)]
SHORT_RUN = 64
CIPHER_SYMBOLS = re.compile("aes|gcm|ghash", re.IGNORECASE)

RANDOM = random.Random(1)
H1, H2 = ("--h1", "-c32"), ("-c8", "-m4")
BROWSER = (
    "-Hcookie: " + "; ".join(f"c{i}={RANDOM.randbytes(40).hex()}" for i in range(12)),
    *(f"-Hx-field-{i}: {RANDOM.randbytes(20).hex()}" for i in range(14)),
)


@dataclass(frozen=True)
class Work:
    label: str
    site: str
    options: tuple
    # The number of requests for each second of --seconds.
    rate: int
    # The files that are downloaded and uploaded.
    download: str = ""
    upload: str = ""


WORKS = (
    Work("small, HTTP/1.1", "plain", H1, 24000),
    Work("headers of a browser, HTTP/2", "plain", H2 + BROWSER, 20000),
    Work("rate limit, HTTP/2", "limit", H2, 24000),
    Work("1,000 backends, HTTP/2", "many", H2, 20000),
    Work("key in 2 KB of JSON", "json", H1, 16000, upload="order.json"),
    Work("HTTP/2 to the backend", "h2", H2, 24000),
    Work("TLS to the backend", "tls", H1, 20000),
    Work("30 KB, HTTP/2", "plain", H2, 10000, "30"),
    Work("100 KB, HTTP/1.1", "plain", H1, 5000, "100"),
    Work("100 KB, HTTP/2", "plain", H2, 5000, "100"),
    Work("1 MB, HTTP/2", "plain", H2, 640, "1000"),
    Work("100 KB, TLS to the backend", "tls", H1, 3000, "100"),
    Work("100 KB, HTTP/2 to the backend", "h2", H2, 3000, "100"),
    Work("upload of 1 MB, HTTP/1.1", "sink", ("--h1", "-c8"), 480, upload="1000"),
    Work("upload of 1 MB, HTTP/2", "sink", ("-c8",), 480, upload="1000"),
    Work("gzip of 30 KB", "gzip", (*H2, "-Haccept-encoding: gzip"), 2400, "page.json"),
)


@dataclass(frozen=True)
class Proxy:
    name: str
    tool: str
    pid: int
    port: int


def compare(bench, contestants, rounds):
    stage = bench.stage
    by_tool = {contestant.tool: contestant for contestant in contestants}
    if not {"haproxy", "nginx"} <= by_tool.keys():
        raise BenchError("everyday needs both peers, which are also its backends")
    variants = [(contestant, False) for contestant in contestants]
    variants += [(by_tool["haproxy"], True), (by_tool["nginx"], True)]
    ports = range(FIRST_PORT, FIRST_PORT + len(variants) * len(SITES))
    require_free_ports([PLAIN_PORT, TLS_PORT, SINK_PORT, *ports])
    files = stage.folder("everyday")
    write_files(files)
    with ExitStack() as running:

        def start(contestant, text, core, port):
            folder = stage.folder(f"everyday-{port}")
            if contestant.tool == "weir":
                config = contestant.write(text, folder)
            else:
                config = folder / "config"
                config.write_text(text)
            process = stage.start_listening(contestant.command(config), core, folder / "out", port)
            running.callback(stage.stop, process)
            return Proxy(contestant.name, contestant.tool, process.pid, port)

        start(by_tool["nginx"], backend(files), LOAD_CORE, PLAIN_PORT)
        start(by_tool["haproxy"], SINK_CONFIG, LOAD_CORE, SINK_PORT)
        proxies = []
        for (contestant, is_large), port in zip(variants, ports[:: len(SITES)]):
            write = {"weir": weir, "haproxy": haproxy, "nginx": nginx}[contestant.tool]
            proxies.append(start(contestant, write(files, port, is_large), PROXY_CORE, port))
        return [measure(bench, proxies, work, rounds) for work in WORKS]


def measure(bench, proxies, work, rounds):
    row = Row(work.label, "µs of CPU per request")
    count = round(work.rate * bench.seconds)
    # nginx cannot route by JSON.
    costs = {proxy: [] for proxy in proxies if (proxy.tool, work.site) != ("nginx", "json")}
    for proxy in in_turns(list(costs), rounds):
        with noting(row.faults, proxy.name):
            # Opens the connections to the backends.
            load(bench, proxy, work, 3 * len(MANY) if work.site == "many" else SHORT_RUN)
            short = load(bench, proxy, work, SHORT_RUN)
            costs[proxy].append((load(bench, proxy, work, SHORT_RUN + count) - short) / count)
    # Of the variants of a proxy, the one with the least CPU comes last and stays.
    for proxy in sorted(filter(costs.get, costs), key=lambda proxy: -middle(costs[proxy])[0]):
        row.values[proxy.name] = costs[proxy]
    with noting(row.faults, proxies[0].name):
        row.remark = floor(bench, proxies[0], work, SHORT_RUN + count)
    return row


def load(bench, proxy, work, count):
    """Sends requests, and returns the CPU time of the proxy in microseconds."""
    files = bench.stage.folder("everyday")
    url = f"https://127.0.0.1:{proxy.port + SITES.index(work.site)}/{work.download}"
    command = ["h2load", "--tls13-ciphers=TLS_AES_128_GCM_SHA256", "-n", count, *work.options, url]
    if work.upload:
        command += ["-d", files / work.upload]
    before = cpu.read_cpu(proxy.pid)
    output = output_of(bench, command, 10 * bench.seconds)
    if f" {count} succeeded" not in output or f" {count} 2xx" not in output:
        raise BenchError(f"requests failed: {output[-500:]}")
    if work.download:
        is_whole = f"({count * (files / work.download).stat().st_size}) data" in output
        if is_whole == (work.site == "gzip"):
            raise BenchError("the responses have the wrong length")
    return cpu.read_cpu(proxy.pid).since(before).total_us()


def floor(bench, proxy, work, count):
    """Describes the shares of the kernel and the cipher in a further turn."""
    unknown = "the floor is unknown, because perf cannot profile the kernel here"
    if not shutil.which("perf"):
        return unknown
    data = bench.stage.workdir / "perf.data"
    data.unlink(missing_ok=True)
    pids = ",".join(map(str, cpu.process_tree(proxy.pid)))
    command = ["perf", "record", "--no-buildid", "-o", data, "-p", pids]
    perf = bench.stage.start(command, LOAD_CORE, data.with_suffix(".out"))
    try:
        time.sleep(1)
        load(bench, proxy, work, count)
        perf.send_signal(signal.SIGINT)
        perf.wait(30)
    finally:
        bench.stage.stop(perf)
    command = ["perf", "report", "-i", data, "--stdio", "--sort", "symbol"]
    report = subprocess.run(command, capture_output=True, text=True).stdout
    kernel = cipher = 0
    for share, mode, symbol in re.findall(r"([\d.]+)%\s+\[(.)\] (.*)", report):
        if mode == "k":
            kernel += float(share)
        elif CIPHER_SYMBOLS.search(symbol):
            cipher += float(share)
    if not kernel:
        return unknown
    return f"the kernel takes {kernel:.0f} % of {proxy.name}'s time, and the cipher {cipher:.0f} %"


def write_files(files):
    def items(count):
        return [
            {
                "sku": RANDOM.randrange(10**6),
                "name": RANDOM.choice(["lamp", "chair", "table"]),
                "price": RANDOM.randrange(9999),
            }
            for _ in range(count)
        ]

    for kilobytes in (30, 100, 1000):
        (files / str(kilobytes)).write_bytes(RANDOM.randbytes(kilobytes * 1000))
    (files / "page.json").write_text(json.dumps(items(640)))
    (files / "order.json").write_text(json.dumps({"items": items(40), "tenant": "acme"}))
    # HAProxy finds the key by this name.
    command = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes
        -subj /CN=localhost -addext subjectAltName=DNS:localhost
        -addext basicConstraints=critical,CA:FALSE -keyout cert.pem.key -out cert.pem"""
    subprocess.run(command.split(), cwd=files, capture_output=True, check=True)


# Unlike nginx, HAProxy can read a whole body before it responds.
SINK_CONFIG = f"""global
    nbthread 1
    maxconn 200
    tune.bufsize 1100000
frontend sink
    mode http
    timeout client 60s
    bind {SINK}
    option http-buffer-request
    http-request return status 200 content-type text/plain string ok
"""


def backend(files):
    text = f"""open_file_cache max=9; sendfile on; tcp_nopush on;
    types {{ application/json json; }} default_type image/jpeg;
    server {{
        listen {PLAIN_PORT} backlog=4000; listen {TLS} ssl;
        allow 127.0.0.0/8; deny all;
        root {files};
        location = / {{ return 200 'hello, world'; }}
    }}"""
    return nginx_around(files, text)


def weir(files, port, _is_large):
    text = f"""workers = [0]
[[certificate]]
cert_file = "{files}/cert.pem"
key_file = "{files}/cert.pem.key"
[[shard]]
name = "tenant"
key = {{ json = "/tenant" }}
map = [{{ key = "acme", group = "sink" }}]
default = "plain"
"""
    targets = {
        "json": 'shard = "tenant"',
        "gzip": 'group = "plain"\ncompression = true',
        "limit": 'group = "plain"\nrate_limit = { requests = 900000 }',
    }
    for own_port, site in enumerate(SITES, port):
        target = targets.get(site, f'group = "{site}"')
        text += f'[[listener]]\nname = "{site}"\naddress = "127.0.0.1:{own_port}"\ntls = {{}}\n'
        text += f'[[site]]\nname = "{site}"\nlisteners = ["{site}"]\n{target}\n'
    for name, backends, more in (
        ("plain", [PLAIN], ""),
        ("sink", [SINK], ""),
        ("h2", [PLAIN], 'protocol = "h2"'),
        ("many", MANY, "check = false"),
        ("tls", [TLS], f'tls = {{ server_name = "localhost", ca_file = "{files}/cert.pem" }}'),
    ):
        text += f'[[group]]\nname = "{name}"\nbackends = {json.dumps(backends)}\n{more}\n'
    return text


def haproxy(files, port, is_large):
    text = f"""global
    nbthread 1
    maxconn 8000
    {"tune.bufsize 131072" if is_large else ""}
defaults
    mode http
    option forwardfor
    http-reuse always
    timeout client 60s
    timeout server 30s
    timeout connect 5s
"""
    plain = f"server s {PLAIN}"
    targets = {
        "plain": [plain],
        "sink": [f"server s {SINK}"],
        "h2": [f"{plain} proto h2"],
        "tls": [f"server s {TLS} ssl ca-file {files}/cert.pem alpn http/1.1"],
        "json": [
            "option http-buffer-request",
            "use_backend sink if { req.body,json_query('$.tenant') -m str acme }",
            plain,
        ],
        "gzip": ["compression algo gzip", plain],
        "many": ["balance leastconn", *(f"server s{i} {at}" for i, at in enumerate(MANY))],
        "limit": [
            "stick-table type ip size 100k store http_req_rate(1s)",
            "http-request track-sc0 src",
            "http-request deny if { sc_http_req_rate(0) gt 900000 }",
            plain,
        ],
    }
    for own_port, site in enumerate(SITES, port):
        bind = f"bind 127.0.0.1:{own_port} ssl crt {files}/cert.pem alpn h2,http/1.1"
        text += "\n    ".join([f"listen {site}", bind, *targets[site]]) + "\n"
    return text


def nginx(files, port, is_large):
    text = """proxy_http_version 1.1; proxy_set_header Connection "";
    proxy_set_header X-Forwarded-For $remote_addr;
    limit_req_zone $binary_remote_addr zone=clients:1m rate=900000r/s;
    """
    if is_large:
        text += "proxy_buffer_size 128k; proxy_buffers 8 128k; grpc_buffer_size 128k;\n"
        text += "client_body_buffer_size 128k;\n"
    groups = {"plain": [PLAIN], "h2": [PLAIN], "tls": [TLS], "sink": [SINK], "many": MANY}
    for name, backends in groups.items():
        policy = "random two least_conn;" if name == "many" else ""
        servers = "".join(f"server {address};\n" for address in backends)
        text += f"upstream {name} {{ {policy} {servers}"
        text += "keepalive 2000; keepalive_requests 1000000000; }\n"
    plain = "proxy_pass http://plain;"
    targets = {
        "tls": "proxy_pass https://tls;",
        "h2": "grpc_pass h2;",
        "sink": "proxy_request_buffering off; proxy_pass http://sink;",
        "many": "proxy_pass http://many;",
        "gzip": f"gzip on; gzip_types application/json; {plain}",
        "limit": f"limit_req zone=clients burst=900000 nodelay; {plain}",
    }
    for own_port, site in enumerate(SITES, port):
        target = targets.get(site, plain)
        text += f"server {{ listen 127.0.0.1:{own_port} ssl; location / {{ {target} }} }}\n"
    return nginx_around(files, text)


def nginx_around(files, text):
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    return f"""daemon off;
worker_processes 1;
pid nginx.pid;
error_log stderr crit;
events {{ worker_connections 9000; }}
http {{
    access_log off; keepalive_requests 1000000000; client_max_body_size 0; http2 on;
    {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
    ssl_certificate {files}/cert.pem; ssl_certificate_key {files}/cert.pem.key;
    {text}
}}
"""
