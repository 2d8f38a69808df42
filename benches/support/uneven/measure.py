"""Latency with backends of different speed.

All proxies run at the same time, each with its own set of backends that behave alike, and get the
same requests at the same moments. Each round restarts every process.
"""

import json
import random
import sys
from contextlib import ExitStack
from pathlib import Path

from comparison import simple
from comparison.contestants import FIRST_PORT
from comparison.host import PROXY_CORE
from comparison.load import output_of
from comparison.report import Row

HERE = Path(__file__).resolve().parent
BACKENDS = 12
SLOTS = 4
WORK_MS = 50
FIRST_BACKEND_PORT = 9301
FOREVER = 1e9
# A client that is later than this on average hides the differences between the proxies.
LATE_MS_MAX = WORK_MS / 10


def slow_spells():
    """Makes a third of the backends three times as slow for 4 s, again and again."""
    dice = random.Random(7)
    spells = []
    for backend in range(0, BACKENDS, 3):
        at = dice.uniform(0, 6)
        while at < 120:
            spells.append([backend, at, at + 4, 3.0])
            at += 4 + dice.uniform(2, 8)
    return spells


# The label, the load as a share of what twelve normal backends can serve, and when which one is
# slow.
SCENARIOS = (
    ("2 of 12 ten times as slow", 0.55, [[3, 0, FOREVER, 10.0], [8, 0, FOREVER, 10.0]]),
    ("4 of 12 now and then three times as slow", 0.55, slow_spells()),
    ("12 equal backends", 0.7, []),
)


def compare(bench, contestants, rounds):
    rows = []
    for label, load, slow in SCENARIOS:
        faults = {}
        mean, tail = (Row(label, unit, faults=faults) for unit in ("mean, ms", "p99, ms"))
        for seed in range(1, rounds + 1):
            late_ms, outcomes = run(bench, contestants, load, slow, seed)
            if late_ms > LATE_MS_MAX:
                mean.remark = (
                    f"the client was {late_ms:.0f} ms late on average, so this measures the machine"
                )
            for contestant, results in zip(contestants, outcomes):
                times = sorted(time for time, status in results if status == 200)
                if len(times) < len(results):
                    faults[contestant.name] = f"{len(results) - len(times)} requests got no 200"
                    continue
                mean.add(contestant.name, sum(times) / len(times))
                tail.add(contestant.name, times[len(times) * 99 // 100])
        rows += [mean, tail]
    return rows


def run(bench, contestants, load, slow, seed):
    """Returns how late the client was, and for each proxy the time and status of each request."""
    stage = bench.stage
    ports = [FIRST_PORT + place for place in range(len(contestants))]
    with ExitStack() as running:
        plan = {
            "first_port": FIRST_BACKEND_PORT,
            "sets": len(contestants),
            "backends": BACKENDS,
            "slots": SLOTS,
            "slow": slow,
        }
        argv = [sys.executable, HERE / "backends.py", json.dumps(plan)]
        last = FIRST_BACKEND_PORT + BACKENDS * len(contestants) - 1
        # The proxies have little to do, whereas client and backends together would fill a core.
        backends = stage.start_listening(argv, PROXY_CORE, stage.workdir / "backends.out", last)
        running.callback(stage.stop, backends)
        for place, contestant in enumerate(contestants):
            first = FIRST_BACKEND_PORT + place * BACKENDS
            proxy = simple.start(stage, contestant, place, range(first, first + BACKENDS))
            running.callback(stage.stop, proxy)
        plan = {
            "ports": ports,
            "begin_port": FIRST_BACKEND_PORT - 1,
            "rate": load * BACKENDS * SLOTS / (WORK_MS / 1000),
            "work_ms": WORK_MS,
            "warm": 8 * bench.seconds,
            "seconds": 20 * bench.seconds,
            "seed": seed,
        }
        argv = [sys.executable, HERE / "client.py", json.dumps(plan)]
        results = json.loads(output_of(bench, argv, plan["warm"] + plan["seconds"]))
    return results["late_ms"], [results[str(port)] for port in ports]
