"""Medians with confidence intervals, and the ratio of two proxies round by round.

In every round both are measured within seconds of each other, so drift of the machine affects both,
and their ratio is more stable than either value. An interval consists of the order statistics that
contain the true median with at least 95 % (binomial, no distribution assumed).
"""

from math import comb
from statistics import median

CONFIDENCE = 0.95


def ratios(own, peer):
    """Returns one ratio for each round in which both have a value."""
    return [mine / theirs for mine, theirs in zip(own, peer) if mine is not None and theirs]


def middle(values):
    """Returns (median, low, high), or None without values. With fewer than six, the interval is
    their whole range and less certain.
    """
    ordered = sorted(value for value in values if value is not None)
    if not ordered:
        return None
    cut = outer_ranks(len(ordered))
    return median(ordered), ordered[cut], ordered[-1 - cut]


def outer_ranks(count):
    """How many values can be dropped at either end so that the rest still holds the median."""
    allowed = (1 - CONFIDENCE) / 2
    cut = 0
    while below(count, cut + 1) <= allowed:
        cut += 1
    return cut


def below(count, rank):
    """The probability that at most `rank` of `count` values are below their true median."""
    return sum(comb(count, k) for k in range(rank + 1)) / 2**count
