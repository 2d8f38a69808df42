"""One proxy under one scenario, for one turn.

A wrong response, a socket error or a lost log line is an error, because a proxy that skips work
would look fast.
"""

import math
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from . import cpu
from .backend import BODY_BYTES, count_requests
from .host import LOAD_CORE, PROXY_CORE, BenchError
from .load import IdleConnections, run_http3
from .stage import Stage

# The time for a client to connect, as a share of a turn, and the connections that it is enough for.
LEAD_SHARE, CONNECTIONS_A_LEAD = 0.4, 250
TAIL_SECONDS = 0.03
SETTLE_SECONDS = 1.0
IDLE_HTTP3_SECONDS = 3
# If others use more than this share of either core, the turn is marked as disturbed.
FOREIGN_SHARE_MAX = 0.15
LOG_LINES_SHARE_MIN = 0.999


@dataclass(frozen=True)
class Bench:
    """Settings shared by all turns of a run."""

    stage: Stage
    wrk: str
    backend_pid: int
    seconds: float
    warmup: float
    weir: str | None = None  # for `weir bench`


def measure_work(bench, pid, scenario, run):
    """Returns the result of `run`, which takes a duration, and the proxy's CPU for each request.

    Only the middle of the turn counts, with the requests that the backends receive meanwhile.
    Otherwise the handshakes at the start of a short turn would be a large part of the figure.
    """
    neighbours = Neighbours(pid, bench.backend_pid)
    pids = cpu.process_tree(pid)

    def read():
        return count_requests(), cpu.read_cpu_of(pids)

    first = read()
    if scenario.load == "bulk":
        # A download takes too long to be counted when it begins.
        result, last = run(bench.seconds), read()
    else:
        lead = bench.seconds * LEAD_SHARE * max(1, scenario.connections / CONNECTIONS_A_LEAD)
        with ThreadPoolExecutor(1) as thread:
            client = thread.submit(run, round(lead + bench.seconds + TAIL_SECONDS, 3))
            time.sleep(lead)
            while count_requests() < first[0] + 2 * scenario.connections and not client.done():
                time.sleep(0.02)
            first = read()
            time.sleep(bench.seconds)
            last = read()
        result = client.result()
    check_result(result, scenario)
    # One of them asked for the count.
    requests = last[0] - first[0] - 1
    is_valid = requests > 0 and result["requests"] > 0
    return result | {
        "cpu_us": last[1].since(first[1]).total_us() / requests if is_valid else None,
        "disturbed": neighbours.share() > FOREIGN_SHARE_MAX,
    }


class Neighbours:
    """Measures how much of each core was used by processes other than the proxy, the backend and
    the clients.
    """

    def __init__(self, proxy_pid, backend_pid):
        self.proxy_pid, self.backend_pid = proxy_pid, backend_pid
        self.before = self.read()

    def read(self):
        proxy_core, load_core = cpu.read_core(PROXY_CORE), cpu.read_core(LOAD_CORE)
        proxy_us = cpu.read_cpu(self.proxy_pid).total_us()
        load_us = cpu.read_cpu(self.backend_pid).total_us() + cpu.own_and_ended_children_us()
        return (
            time.monotonic() * 1e6,
            proxy_core.busy_us - proxy_us,
            load_core.busy_us - load_us,
            proxy_core.stolen_us + load_core.stolen_us,
        )

    def share(self):
        elapsed_us, *foreign_us = (
            after - before for after, before in zip(self.read(), self.before)
        )
        return max(foreign_us) / elapsed_us


def check_result(result, scenario):
    if result["errors"] or result.get("status_errors"):
        raise BenchError(
            f"{result['errors']} errors, {result.get('status_errors', 0)} error responses"
        )
    if result.get("bytes", math.inf) < result["requests"] * BODY_BYTES[scenario.path]:
        raise BenchError("responses shorter than the body")


def check_log(access_log, requests):
    with open(access_log, "rb") as log:
        lines = sum(piece.count(b"\n") for piece in iter(lambda: log.read(1 << 20), b""))
    access_log.unlink()
    if lines < requests * LOG_LINES_SHARE_MIN:
        raise BenchError(f"only {lines / requests:.1%} of the requests were logged")


def measure_idle(bench, pid, port, scenario):
    """Returns the anonymous memory of a warm proxy, without and with the idle connections."""
    time.sleep(SETTLE_SECONDS)
    before = cpu.read_memory(pid).anonymous
    if scenario.kind == "quic":
        return before, memory_with_idle_http3(bench, pid, port, scenario)
    with IdleConnections(bench.stage, port, scenario) as idle:
        time.sleep(SETTLE_SECONDS)
        after = cpu.read_memory(pid).anonymous
        missing = scenario.connections - idle.held + idle.count_closed()
    if missing:
        raise BenchError(f"{missing} connections refused or closed")
    return before, after


def memory_with_idle_http3(bench, pid, port, scenario):
    """The client does not report when it has connected, so this reads a second before its end."""
    readings = []
    with ThreadPoolExecutor(1) as thread:
        client = thread.submit(
            run_http3, bench, port, replace(scenario, streams=0), IDLE_HTTP3_SECONDS
        )
        while not client.done():
            readings.append((time.monotonic(), cpu.read_memory(pid).anonymous))
            time.sleep(0.1)
    if errors := client.result()["errors"]:
        raise BenchError(f"{errors} connections refused or closed")
    return [memory for at, memory in readings if at < readings[-1][0] - SETTLE_SECONDS][-1]
