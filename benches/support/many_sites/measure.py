"""The measurements. A site is live when a request on a new connection gets 200 from it."""

import asyncio
import itertools
import json
import socket
import statistics
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

from changing import request_of
from comparison import cpu
from comparison.host import BenchError
from comparison.report import Row
from comparison.rounds import in_turns, noting

from .proxies import ADMIN_PORT, GROUPS, PORT, TUNNEL_PORT, WAYS

SITES = 5_000
SINGLE_CHANGES = 3
# Before a single change, so that the previous one has ended: a reload of nginx sleeps for 0.1 s.
PAUSE_SECONDS = 0.3
# The peers keep a process for each.
TUNNELS = 20
REQUESTS_PER_SECOND = 2_000
LIVE_SECONDS_MAX = 30
# With more than 32, the admin interface closes connections after each response.
CLIENTS = 30


def connect(host, fields=""):
    connection = socket.create_connection(("127.0.0.1", PORT), timeout=LIVE_SECONDS_MAX)
    connection.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\n{fields}\r\n".encode())
    return connection


def wait_until_live(host):
    """Returns the time at which the site is live."""
    began = time.monotonic()
    while (waited := time.monotonic() - began) < LIVE_SECONDS_MAX:
        try:
            with connect(host) as connection:
                if connection.recv(4096).startswith(b"HTTP/1.1 200"):
                    return time.monotonic()
        except ConnectionError:
            pass
        time.sleep(waited / 50)
    raise BenchError(f"{host} is not live after {LIVE_SECONDS_MAX} s")


def seconds_to_add(proxy, host):
    began = time.monotonic()
    proxy.add([host])
    return wait_until_live(host) - began


def start_traffic(stage, weir, seconds):
    command = [weir, "bench", "http", f"http://127.0.0.1:{PORT}/", "-c", 16, "-d", seconds]
    return stage.start([*command, "-r", REQUESTS_PER_SECOND, "--json"], 1, subprocess.PIPE)


def result_of(traffic):
    """Returns the p99 in milliseconds, the failed requests, and those unsent at the end."""
    result = json.loads(traffic.communicate(timeout=4 * LIVE_SECONDS_MAX)[0])
    requests = result["requests"]
    statuses = (count for code, count in requests["statuses"].items() if code not in ("0", "200"))
    failed = sum(requests["errors"].values()) + requests["unfinished"] + sum(statuses)
    return result["latency_us"]["p99"] / 1000, failed, requests["unsent"]


def add_at_rate(proxy, per_second, seconds):
    """Returns for each site the time from when it was due until it was live. The sites that became
    due while the proxy was busy with one change make the next one together."""
    began, delays = time.monotonic(), []
    while (first := len(delays)) < per_second * seconds:
        time.sleep(max(0, began + first / per_second - time.monotonic()))
        due = min(int((time.monotonic() - began) * per_second) + 1, per_second * seconds)
        numbers = range(first, max(due, first + 1))
        proxy.add([f"rate{n}.example" for n in numbers])
        live = wait_until_live(f"rate{numbers[-1]}.example")
        delays += [live - began - n / per_second for n in numbers]
    return delays


def memory_with_tunnels(proxy):
    """Opens a WebSocket before each change; returns the memory of the proxy in MiB (PSS)."""
    upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n"
    # The example of RFC 6455; HAProxy requires these fields.
    key = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
    accept = "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"
    with ExitStack() as open_:
        backend = open_.enter_context(socket.create_server(("127.0.0.1", TUNNEL_PORT)))
        backend.settimeout(LIVE_SECONDS_MAX)
        for number in range(TUNNELS):
            client = open_.enter_context(connect("tunnel.example", upgrade + key))
            server = open_.enter_context(backend.accept()[0])
            server.recv(4096)
            server.sendall(f"HTTP/1.1 101 Switching Protocols\r\n{upgrade}{accept}\r\n".encode())
            if not client.recv(4096).startswith(b"HTTP/1.1 101"):
                raise BenchError("it opens no tunnel")
            seconds_to_add(proxy, f"tunnel{number}.example")
        return sum(map(proportional_kib, cpu.process_tree(proxy.process.pid))) / 1024


def proportional_kib(pid):
    """Returns 0 for a process that has just ended, as the old ones of a reload do."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return int(text.partition("\nPss:")[2].split()[0]) if text else 0


def compare(bench, contestants, rounds):
    """Returns the rows of the comparison with the peers."""
    rows, faults = {}, {"API": {}, "reload": {}}
    seconds = max(1, round(8 * bench.seconds))
    ways = [
        (contestant, *way) for contestant in contestants for way in WAYS[contestant.tool].items()
    ]
    for contestant, way, kind in in_turns(ways, rounds):
        with noting(faults[way], contestant.name):
            figures = change_sites(kind(bench.stage, contestant.binary), bench.weir, seconds)
            for index, (label, unit, value) in enumerate(figures):
                # Both ways load the first 5,000 from the file.
                if index > 0 or way == "reload":
                    row = Row(f"{label}, by {way}", unit, faults=faults[way])
                    rows.setdefault((index, way), row).add(contestant.name, value)
    if not rows:
        raise BenchError(f"no proxy could be changed: {faults}")
    return [rows[key] for key in sorted(rows)]


def change_sites(proxy, weir, seconds):
    """Returns label, unit and value of each figure of one round."""
    proxy.start()
    try:
        wait_until_live("127.0.0.1")
        began = time.monotonic()
        proxy.load(SITES)
        loaded = wait_until_live("last.example") - began
        single = []
        for number in range(SINGLE_CHANGES):
            time.sleep(PAUSE_SECONDS)
            single.append(seconds_to_add(proxy, f"single{number}.example"))
        traffic = start_traffic(proxy.stage, weir, seconds)
        delays = add_at_rate(proxy, 100, seconds)
        # A request that is still unsent is late, which the p99 shows, but it has not failed.
        p99, failed, _ = result_of(traffic)
        mib = memory_with_tunnels(proxy)
    finally:
        proxy.stop()
    return [
        ("5,000 sites", "ms until live", loaded * 1000),
        ("one more site", "ms until live", statistics.median(single) * 1000),
        ("100 sites a second", "ms until live", statistics.median(delays) * 1000),
        ("100 sites a second", "p99 of traffic, ms", p99),
        ("100 sites a second", f"failed requests, of {REQUESTS_PER_SECOND * seconds:,}", failed),
        (f"{TUNNELS} changes with open WebSockets", "MiB", mib),
    ]


def change_of(number):
    """Adds or moves a backend, adds or moves a site, or changes the group that has the traffic."""
    turn, kind = divmod(number, 3)
    place, lap = turn % GROUPS, turn // GROUPS % 2
    if kind == 0:
        value = {"address": f"127.2.0.{lap + 1}:9"}
        put = {"op": "put", "path": f"groups/g{place}/backends/new", "value": value}
        return request_of("POST", "transaction", {"operations": [put]})
    if kind == 1:
        value = {"hosts": [f"new{place}.example"], "group": f"g{lap}"}
        return request_of("PUT", f"sites/new{place}", value)
    return request_of("PATCH", "groups/live", {"retries": 1 + turn % 3})


async def send_changes(per_second, seconds):
    """Returns for each change the time from when it was due until its answer, and its status."""
    numbers, answers = itertools.count(), []
    began = time.monotonic()

    async def client():
        reader, writer = await asyncio.open_connection("127.0.0.1", ADMIN_PORT)
        while (
            number := next(numbers)
        ) < per_second * seconds and time.monotonic() < began + 3 * seconds:
            due = began + number / per_second
            await asyncio.sleep(due - time.monotonic())
            writer.write(change_of(number))
            head = await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(int(head.partition(b"content-length: ")[2].split()[0]))
            answers.append((time.monotonic() - due, int(head.split()[1])))
        writer.close()

    await asyncio.gather(*(client() for _ in range(CLIENTS)))
    return answers


def high_rate(proxy, weir, seconds=60):
    """Returns the rows for 1,000 changes a second beside traffic."""
    proxy.groups |= {f"g{n}": [f"127.1.{n >> 8}.{n & 255}:9"] for n in range(GROUPS)}
    proxy.sites |= {f"h{n}.example": f"g{n % GROUPS}" for n in range(SITES)}
    proxy.start()
    try:
        wait_until_live("127.0.0.1")
        at_rest, *_ = result_of(start_traffic(proxy.stage, weir, 10))
        asyncio.run(send_changes(1_000, 5))
        before = cpu.read_memory(proxy.process.pid).resident
        traffic = start_traffic(proxy.stage, weir, seconds)
        answers = asyncio.run(send_changes(1_000, seconds))
        growth = cpu.read_memory(proxy.process.pid).resident - before
        meanwhile, failed, unsent = result_of(traffic)
    finally:
        proxy.stop()
    centiles = statistics.quantiles((delay * 1000 for delay, _ in answers), n=100)
    refused = 1_000 * seconds - sum(status < 300 for _, status in answers)
    return [
        {
            "what": "ms until the answer at 1,000 changes a second, median",
            "value": centiles[49],
            "limit": 20,
        },
        {"what": "the same, p99", "value": centiles[98], "limit": 100},
        {"what": "changes refused or not sent", "value": refused, "limit": 0},
        {"what": "requests failed or not sent", "value": failed + unsent, "limit": 0},
        {"what": "p99 ms of traffic at rest", "value": at_rest},
        {"what": "p99 meanwhile, against that at rest", "value": meanwhile / at_rest, "limit": 1.2},
        {"what": "growth of resident MiB", "value": growth / 2**20},
    ]
