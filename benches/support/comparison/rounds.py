"""Runs all rounds of one scenario and schedules the turns of the proxies.

The proxies run from the first round to the last and take their turns in a new order each time: so
turns can be short, and the slower first second of a process does not count. Only memory scenarios
start a new process for each round, because freed memory may stay allocated.

If a proxy fails, its row says why, and the others are still measured.
"""

import os
import subprocess
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from .contestants import FIRST_PORT
from .host import PROXY_CORE, BenchError
from .load import CLIENTS, probe_answer
from .measure import check_log, measure_idle, measure_work
from .paired import middle
from .report import Row
from .stage import tail_of

FAILURES = (BenchError, OSError, subprocess.SubprocessError)


@dataclass
class Proxy:
    """A running proxy."""

    name: str
    process: subprocess.Popen
    port: int
    output: Path
    access_log: Path
    # Responses so far, including those of the warm-up.
    requests: int = 0
    turns: list = field(default_factory=list)

    @property
    def pid(self):
        return self.process.pid

    def require_alive(self):
        if self.process.poll() is not None:
            code = self.process.returncode
            raise BenchError(f"it ended under load with {code}{tail_of(self.output)}")


@contextmanager
def proxy_on_stage(bench, contestant, scenario, place=0):
    """Gives proxies that run at the same time separate directories and ports."""
    port = FIRST_PORT + place
    launch = contestant.launch(scenario, bench.stage.folder(f"proxy-{place}"), port)
    launch.access_log.unlink(missing_ok=True)
    # openssl.cnf is for clients. It would spare the peers the post-quantum key exchange of HTTP/3.
    environment = {"OPENSSL_CONF": os.devnull}
    process = bench.stage.start_listening(launch.argv, PROXY_CORE, launch.output, port, environment)
    try:
        probe_answer(port, scenario)
        yield Proxy(contestant.name, process, port, launch.output, launch.access_log)
    finally:
        bench.stage.stop(process)


@contextmanager
def noting(faults, name):
    """Records an error of the block as the fault of a proxy."""
    try:
        yield
    except FAILURES as error:
        faults.setdefault(name, " ".join(str(error).split())[:400])


def in_turns(items, rounds):
    """Yields each item once in each round; each round begins with the next one."""
    for index in range(rounds if items else 0):
        first = index % len(items)
        yield from items[first:] + items[:first]


def run_turn(bench, scenario, proxy, seconds):
    result = CLIENTS[scenario.load](bench, proxy.port, scenario, seconds)
    proxy.require_alive()
    proxy.requests += result["requests"]
    return result


def measure_load(bench, contestants, scenario, rounds):
    """Returns the rows of a scenario with traffic."""
    variants = [variant for contestant in contestants for variant in contestant.variants(scenario)]
    proxies, faults = [], {}
    with ExitStack() as running:
        for place, variant in enumerate(variants):
            with noting(faults, variant.name):
                proxy = running.enter_context(proxy_on_stage(bench, variant, scenario, place))
                run_turn(bench, scenario, proxy, bench.warmup)
                proxies.append(proxy)
        for proxy in in_turns(proxies, rounds):
            if proxy.name not in faults:
                with noting(faults, proxy.name):
                    run = partial(run_turn, bench, scenario, proxy)
                    proxy.turns.append(measure_work(bench, proxy.pid, scenario, run))
    # After they have exited, all buffers are flushed.
    for proxy in proxies:
        with noting(faults, proxy.name):
            if not any(turn["cpu_us"] for turn in proxy.turns):
                raise BenchError("no request in any turn")
            if scenario.logs:
                check_log(proxy.access_log, proxy.requests)
    measured = [proxy for proxy in proxies if proxy.name not in faults]
    return rows_of(scenario, measured, faults)


def rows_of(scenario, proxies, faults):
    # Of the variants of a proxy, the one with the least CPU comes last and stays.
    ordered = sorted(proxies, key=lambda proxy: -middle(turn["cpu_us"] for turn in proxy.turns)[0])
    turns = {proxy.name: proxy.turns for proxy in ordered}

    def row(unit, key, divisor=1):
        values = {
            name: [turn[key] and turn[key] / divisor for turn in own] for name, own in turns.items()
        }
        return Row(scenario.label, unit, values, faults=faults, remark=remark)

    marks = [turn["disturbed"] for own in turns.values() for turn in own]
    # A median withstands a few disturbed turns.
    is_disturbed = 4 * sum(marks) > len(marks)
    remarks = [f"other programs disturbed {sum(marks)} of {len(marks)} turns"] * is_disturbed
    for name, own in turns.items():
        if empty := sum(not turn["cpu_us"] for turn in own):
            remarks.append(f"{name} served nothing in {empty} of {len(own)} turns")
    remark = "; ".join(remarks)
    if scenario.load == "bulk":
        return [row("ms of CPU", "cpu_us", 1000)]
    rows = [row("µs of CPU per request", "cpu_us")]
    if scenario.load == "paced":
        rows += [row("median latency, µs", "p50_us"), row("p99 latency, µs", "p99_us")]
    return rows


def measure_memory(bench, contestants, scenario, rounds):
    """Returns the rows of a scenario with idle connections."""
    each = Row(f"{scenario.label}, {scenario.connections:,} idle connections", "KiB for each")
    rows = [each]
    if scenario.kind == "l7":
        rows.insert(0, Row("HTTP, before the connections", "MiB", faults=each.faults))
    for contestant in in_turns(contestants, rounds):
        with (
            noting(each.faults, contestant.name),
            proxy_on_stage(bench, contestant, scenario) as proxy,
        ):
            load = (
                "quic" if scenario.kind == "quic" else "streams" if scenario.streams else "requests"
            )
            run_turn(bench, replace(scenario, load=load, connections=16), proxy, bench.warmup / 2)
            before, after = measure_idle(bench, proxy.pid, proxy.port, scenario)
            each.add(contestant.name, (after - before) / scenario.connections / 1024)
            if scenario.kind == "l7":
                rows[0].add(contestant.name, before / 2**20)
    return rows
