"""One table and one chart for each question.

The values of each question are kept in a JSON file, and README.md is made from all such files. So a
question can be repeated without the others.
"""

import json
from dataclasses import asdict, dataclass, field

import chart

from . import paired


@dataclass
class Row:
    label: str
    unit: str
    # For each proxy, one value for each round; None where the round failed.
    values: dict = field(default_factory=dict)
    more_is_better: bool = False
    # What went wrong. A proxy with a fault gets no figure, because it did not do all the work.
    faults: dict = field(default_factory=dict)
    remark: str = ""

    def add(self, proxy, value):
        self.values.setdefault(proxy, []).append(value)

    def middle(self, proxy):
        return None if proxy in self.faults else paired.middle(self.values.get(proxy, []))


# A table with more peers would be too wide for their ratios.
RATIOS_MAX = 3

INTRODUCTION = """\
# weir beside its peers

`benches/compare` wrote this page; [the method](../../README.md#method) is in the README of the
benchmarks. A figure is the median of all rounds, with its 95 % confidence interval in brackets.
With fewer than six rounds, the brackets have the lowest and the highest value. Ratios are taken
within each round. The best figure of a row is bold, and so is a ratio by which weir is worse
throughout its interval.
"""


def save(directory, name, facts, proxies, rows):
    directory.mkdir(parents=True, exist_ok=True)
    document = {"facts": facts, "proxies": proxies, "rows": [asdict(row) for row in rows]}
    (directory / f"{name}.json").write_text(json.dumps(document) + "\n")


def publish(directory, questions):
    """Writes the charts and README.md for all questions that have a JSON file."""
    parts = [INTRODUCTION]
    for name, question in questions.items():
        path = directory / f"{name}.json"
        if not path.exists():
            continue
        document = json.loads(path.read_text())
        rows = [Row(**row) for row in document["rows"]]
        proxies = columns(document["proxies"], rows)
        path.with_suffix(".svg").write_text(figure(question.title, proxies, rows))
        parts += [
            f"## {question.title}\n\n{question.text}\n",
            table(proxies, rows),
            f"![{question.title}]({name}.svg)\n",
            facts_text(document),
        ]
    (directory / "README.md").write_text("\n".join(parts))


def columns(proxies, rows):
    """Returns the names of the proxies, and then those of their other configurations."""
    return list(dict.fromkeys([*proxies, *(name for row in rows for name in row.values)]))


def table(proxies, rows):
    subject, *peers = proxies
    if len(peers) > RATIOS_MAX:
        peers = []
    header = ["", "", *proxies, *(f"{subject} / {peer}" for peer in peers)]
    lines = [header, ["---"] * len(header)]
    notes = []
    for row in rows:
        middles = {proxy: row.middle(proxy) for proxy in proxies}
        medians = [chart.number(middle[0]) for middle in middles.values() if middle]
        pick = max if row.more_is_better else min
        best = pick(medians, key=lambda text: float(text.replace(",", "")), default=None)
        cells = [
            "failed" if proxy in row.faults else value_cell(middle, best)
            for proxy, middle in middles.items()
        ]
        ratios = [ratio_cell(row, subject, peer) for peer in peers]
        lines.append([row.label, row.unit, *cells, *ratios])
        notes += [f"- {row.label}: {proxy} failed: {why}" for proxy, why in row.faults.items()]
        notes += [f"- {row.label}: {row.remark}"] if row.remark else []
    text = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    return text + ("\n" + "\n".join(dict.fromkeys(notes)) + "\n" if notes else "")


def value_cell(middle, best):
    if middle is None:
        return "-"
    median, low, high = map(chart.number, middle)
    text = f"**{median}**" if median == best else median
    return text if low == high else f"{text} ({low} to {high})"


def ratio_cell(row, subject, peer):
    if not (row.middle(subject) and row.middle(peer)):
        return "-"
    middle = paired.middle(paired.ratios(row.values[subject], row.values[peer]))
    if middle is None:
        return "-"
    median, low, high = middle
    is_loss = round(high, 2) < 1 if row.more_is_better else round(low, 2) > 1
    text = f"**{median:.2f}**" if is_loss else f"{median:.2f}"
    return text if low == high else f"{text} ({low:.2f} to {high:.2f})"


def figure(title, proxies, rows):
    groups = []
    for row in rows:
        better = "more" if row.more_is_better else "less"
        bars = [(proxy, *middle) for proxy in proxies if (middle := row.middle(proxy))]
        groups.append((f"{row.label}: {row.unit} ({better} is better)", bars))
    return chart.bars(title, "", groups, proxies)


def facts_text(document):
    facts = document["facts"]
    return (
        f"{'; '.join(document['proxies'].values())}. {facts['date'][:10]}, "
        f"{facts['cpu']}, {facts['cores']} cores, Linux {facts['kernel']}, "
        f"{facts['congestion_control']}; "
        f"load average before the run: {facts['load_average_before']}.\n"
    )
