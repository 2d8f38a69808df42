"""The clients, on the load core: wrk for HTTP/1.1, h2load for HTTP/2, `weir bench` for HTTP/3 and
for a fixed rate, a small reader for downloads, and a client that holds idle connections.

Most are closed loops, and on two cores the client and the backend usually saturate their core
before the proxy does. So they measure the CPU for each request; latency is measured at a fixed
rate.
"""

import http.client
import json
import math
import os
import re
import signal
import ssl
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

from .backend import BODY_BYTES, SMALL_BODY
from .host import LOAD_CORE, BenchError

HERE = Path(__file__).resolve().parent
WRK_GRACE_SECONDS = 10
HOLD_SECONDS_MAX = 120
SCRAPE_EVERY_SECONDS = 1.0


def connect(port, scenario):
    if not scenario.is_encrypted:
        return http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    trusting = ssl._create_unverified_context()  # The certificate is our own.
    return http.client.HTTPSConnection("127.0.0.1", port, timeout=10, context=trusting)


def probe_answer(port, scenario):
    """Compares one whole response with the backend's content: a fast proxy with wrong responses
    does not count.
    """
    path = scenario.path
    connection = connect(port, scenario)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        body = answer.read()
    except (OSError, http.client.HTTPException) as error:
        raise BenchError(f"no answer to GET {path}: {error!r}") from error
    finally:
        connection.close()
    expected = SMALL_BODY.encode() if path == "/" else b"weir" * (BODY_BYTES[path] // 4)
    if answer.status != 200 or body != expected:
        raise BenchError(f"wrong answer to GET {path}: {answer.status}, {len(body)} bytes")


def run_wrk(bench, port, scenario, seconds):
    with running_wrk(bench, port, scenario, seconds) as client:
        if seconds != int(seconds):
            time.sleep(seconds)
            client.send_signal(signal.SIGINT)  # wrk ends its run early and reports it
        return result_of(client, seconds + WRK_GRACE_SECONDS)


@contextmanager
def running_wrk(bench, port, scenario, seconds):
    command = [
        bench.wrk,
        "-t",
        1,
        "-c",
        scenario.connections,
        "-d",
        f"{math.ceil(seconds)}s",
        "--timeout",
        "5s",
    ]
    command += ["-s", HERE / "wrk.lua"]
    if scenario.close:
        command += ["-H", "Connection: close"]
    environment = {"PACED_RATE": str(scenario.rate)} if scenario.rate else {}
    scheme = "https" if scenario.is_encrypted else "http"
    command.append(f"{scheme}://127.0.0.1:{port}{scenario.path}")
    client = bench.stage.start(command, LOAD_CORE, subprocess.PIPE, environment)
    try:
        yield client
    finally:
        bench.stage.stop(client)


def result_of(client, patience):
    output, complaint = client.communicate(timeout=patience)
    return parse_wrk(output, complaint)


def parse_wrk(output, complaint):
    for line in output.splitlines():
        if line.startswith("RESULT "):
            return json.loads(line.removeprefix("RESULT "))
    raise BenchError(f"wrk printed no result: {output[-500:]} {complaint[-500:]}")


def run_h2load(bench, port, scenario, seconds):
    command = ["h2load", "--clients", scenario.connections, "--max-concurrent-streams"]
    command += [scenario.streams, "--duration", f"{round(seconds * 1000)}ms"]
    # The cipher that the other clients prefer. Given a choice, only HAProxy would take it.
    command += ["--groups", "X25519", "--tls13-ciphers", "TLS_AES_256_GCM_SHA384"]
    command.append(f"https://127.0.0.1:{port}{scenario.path}")
    try:
        output = output_of(bench, command, seconds, grace=3)
    except subprocess.TimeoutExpired:
        # h2load never ends if a connection is still being opened when the time is over.
        return {"requests": 0, "seconds": seconds, "errors": 0}
    found = re.search(
        r"(\d+) succeeded, (\d+) failed.* (\d+) 3xx.*\((\d+)\) data", output, re.DOTALL
    )
    if not found or "Application protocol: h2" not in output:
        raise BenchError(f"h2load did not use HTTP/2: {output[-500:]}")
    requests, errors, redirects, size = map(int, found.groups())
    return {
        "requests": requests,
        "seconds": seconds,
        "errors": errors,
        "status_errors": redirects,
        "bytes": size,
    }


def run_http3(bench, port, scenario, seconds):
    options = ["http3", f"https://127.0.0.1:{port}{scenario.path}", "--streams", scenario.streams]
    return run_weir_bench(bench, options + ["--close"] * scenario.close, scenario, seconds)


def run_paced(bench, port, scenario, seconds):
    """An open loop: latency counts from when a request was due."""
    options = ["http", f"http://127.0.0.1:{port}{scenario.path}", "--rate", scenario.rate]
    return run_weir_bench(bench, options, scenario, seconds)


def run_weir_bench(bench, options, scenario, seconds):
    command = [bench.weir, "bench", *options, "--connections", scenario.connections]
    report = json.loads(output_of(bench, [*command, "--duration", seconds, "--json"], seconds))
    requests, connections = report["requests"], report["connections"]
    errors = [*requests["errors"].values(), *connections["errors"].values(), requests["unfinished"]]
    return {
        "requests": requests["answered"],
        "seconds": report["seconds"],
        "bytes": report["bytes"]["received"],
        "p50_us": report["latency_us"].get("p50"),
        "p99_us": report["latency_us"].get("p99"),
        "errors": sum(errors) + (connections["closed_idle"] if scenario.streams == 0 else 0),
        "status_errors": requests["answered"] - requests["statuses"].get("200", 0),
    }


def output_of(bench, command, seconds, grace=25):
    """Runs a client that takes about `seconds`."""
    client = bench.stage.start(command, LOAD_CORE, subprocess.PIPE)
    try:
        output, complaint = client.communicate(timeout=seconds + grace)
    finally:
        bench.stage.stop(client)
    if client.returncode != 0:
        raise BenchError(f"{command[0]} failed: {output[-500:]} {complaint[-500:]}")
    return output


class Scraping:
    """Scrapes metrics like Prometheus, every `every` seconds (by default every second, fifteen
    times the usual rate), the first time after half of that, until the block ends; a block without
    a page is an error. Prometheus runs on another machine, so its work here must not delay the
    clients: the thread runs only when the CPU is idle.
    """

    def __init__(self, port, every=SCRAPE_EVERY_SECONDS):
        self.port = port
        self.every = every
        self.pages = 0
        self.over = threading.Event()
        self.thread = threading.Thread(target=self.ask_on, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, kind, *_):
        self.over.set()
        self.thread.join()
        if kind is None and not self.pages:
            raise BenchError("no page of metrics was answered")

    def ask_on(self):
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        wait = self.every / 2
        while not self.over.wait(wait):
            self.pages += scrape(self.port) > 0
            wait = self.every


def scrape(port):
    """Returns the size of a metrics page in bytes, 0 if there was none."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    try:
        connection.request("GET", "/metrics")
        page = connection.getresponse().read()
    except (OSError, http.client.HTTPException):
        return 0
    finally:
        connection.close()
    return len(page) if b"weir_build_info" in page[:4096] else 0


def run_download(bench, port, scenario, seconds):
    size = BODY_BYTES[scenario.path]
    command = [sys.executable, HERE / "download.py", port, scenario.path, size, seconds]
    return json.loads(output_of(bench, command, seconds))


def run_handshakes(bench, port, scenario, seconds):
    command = [sys.executable, "-B", HERE / "handshakes.py", port, scenario.connections, seconds]
    return json.loads(output_of(bench, command, seconds))


CLIENTS = {
    "handshakes": run_handshakes,
    "requests": run_wrk,
    "streams": run_h2load,
    "quic": run_http3,
    "paced": run_paced,
    "bulk": run_download,
}


class IdleConnections:
    """Connections that were used once and stay open until the block ends."""

    def __init__(self, stage, port, scenario):
        self.stage = stage
        protocol = "h2" if scenario.streams else scenario.kind
        command = [sys.executable, HERE / "hold_idle.py", port, scenario.connections, protocol]
        self.client = stage.start(command, LOAD_CORE, subprocess.PIPE, stdin=subprocess.PIPE)

    def __enter__(self):
        self.held = self.read_count()
        return self

    def __exit__(self, *_):
        self.stage.stop(self.client)

    def count_closed(self):
        self.client.stdin.write("\n")
        self.client.stdin.flush()
        return self.read_count()

    def read_count(self):
        line = self.client.stdout.readline()
        if not line.strip().isdigit():
            self.client.wait(HOLD_SECONDS_MAX)
            raise BenchError(f"the idle client failed: {self.client.stderr.read()[-500:]}")
        return int(line)
