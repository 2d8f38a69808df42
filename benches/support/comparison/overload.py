"""One client floods a backend. Are the others still served, and is the backend's work of any use?

All proxies run at the same time, each with its own backend, and get the same requests.
"""

import asyncio
import random
import statistics
import time
from contextlib import ExitStack

from . import simple
from .contestants import FIRST_PORT
from .report import Row
from .simple import Settings

FIRST_BACKEND_PORT = 9301
BACKEND_WORKERS, SERVICE_SECONDS = 4, 0.05
PATIENCE_SECONDS = 1
FLOOD_PER_SECOND, OTHERS_PER_SECOND = 140, 20

# The label, the settings, and the length of the calm before the flood in turns.
SCENARIOS = (
    ("no limit", Settings(), 0),
    ("a limit of 4", Settings(requests_max=4), 0),
    ("a limit of 4; peers allow each client 3", Settings(requests_max=4, client_max=3), 0),
    ("capacity unknown; peers allow each client 10", Settings(finds_limit=True, client_max=10), 20),
)


def compare(bench, contestants, rounds):
    rows = []
    for label, settings, calm in SCENARIOS:
        served = Row(label, "% of the others served", more_is_better=True)
        latency = Row(label, "median latency of those served, ms")
        useful = Row(label, "useful responses a second", more_is_better=True)
        seconds = 14 * bench.seconds
        for seed in range(rounds):
            arrivals = list(draw_arrivals(seed, calm * bench.seconds, 6 * bench.seconds, seconds))
            results = asyncio.run(run(bench.stage, contestants, settings, arrivals))
            for contestant, times in zip(contestants, results):
                counted = [
                    (is_flood, took)
                    for (_, _, is_flood, counts), took in zip(arrivals, times)
                    if counts
                ]
                others = [took for is_flood, took in counted if not is_flood]
                good = [took for took in others if took is not None]
                served.add(contestant.name, 100 * len(good) / len(others))
                latency.add(contestant.name, 1000 * statistics.median(good) if good else None)
                useful.add(contestant.name, sum(took is not None for _, took in counted) / seconds)
        rows += [row for row in (served, latency, useful) if any(map(row.middle, row.values))]
    return rows


def draw_arrivals(seed, calm, settle, seconds):
    """Yields the time and address of each request, if it is of the flood, and if it counts."""
    dice = random.Random(seed)
    rate = FLOOD_PER_SECOND + OTHERS_PER_SECOND
    due, counted_from = 0, calm + settle
    # The load goes on until the last counted request has ended.
    while (due := due + dice.expovariate(rate)) < counted_from + seconds + PATIENCE_SECONDS:
        is_flood = dice.random() < FLOOD_PER_SECOND / rate
        if not is_flood or due >= calm:
            source = "127.0.0.2" if is_flood else f"127.0.1.{dice.randint(1, 250)}"
            yield due, source, is_flood, counted_from <= due < counted_from + seconds


async def run(stage, contestants, settings, arrivals):
    """Returns for each proxy the result of each request."""
    with ExitStack() as running:
        for place, contestant in enumerate(contestants):
            running.callback((await start_backend(FIRST_BACKEND_PORT + place)).close)
            proxy = simple.start(stage, contestant, place, [FIRST_BACKEND_PORT + place], settings)
            running.callback(stage.stop, proxy)
        began = time.monotonic()
        tasks = [[] for _ in contestants]
        for due, source, *_ in arrivals:
            await asyncio.sleep(began + due - time.monotonic())
            for place, own in enumerate(tasks):
                own.append(asyncio.create_task(request(FIRST_PORT + place, source)))
        return [await asyncio.gather(*own) for own in tasks]


async def start_backend(port):
    """Like most applications, it finishes a request even if the client has left."""
    workers = asyncio.Semaphore(BACKEND_WORKERS)

    async def serve(reader, writer):
        try:
            while True:
                await reader.readuntil(b"\r\n\r\n")
                async with workers:
                    await asyncio.sleep(SERVICE_SECONDS)
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        except (OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            writer.close()

    return await asyncio.start_server(serve, "127.0.0.1", port, backlog=2048)


async def request(port, source):
    """Returns the seconds until a response with status 200, or None."""
    began, writer = time.monotonic(), None
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", port, local_addr=(source, 0)
            )
            writer.write(b"GET / HTTP/1.1\r\nhost: app\r\n\r\n")
            if b" 200" in await reader.readline():
                return time.monotonic() - began
    except (OSError, TimeoutError):
        pass
    finally:
        if writer:
            writer.close()
    return None
