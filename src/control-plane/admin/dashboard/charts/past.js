// A history: fetched in full once, then incrementally. Samples are ordered by time, with a gap
// where some are missing.

/** Samples more than this many intervals apart have a gap between them. */
const GAP = 3;

/** Number of intervals that are fetched again each time, so that a late response leaves no gap. */
const AGAIN = 4;

export class Past {
  /** `ask(seconds)` returns {at, interval, samples}; each sample has its time in `at`. */
  constructor(ask, span) {
    this.ask = ask;
    this.span = span;
    this.at = 0;
    this.interval = 5;
    this.samples = [];
    this.due = 0;
  }

  /** Changes the time range; a longer one is fetched in full. */
  look(span) {
    if (span > this.span) this.samples = [];
    this.due = 0;
    this.span = span;
  }

  /** Fetches new samples when they are due; returns whether there is anything to redraw. */
  async follow(now) {
    if (now < this.due) return false;
    // Set before the response, so that a slow request is not sent twice.
    this.due = now + 1000 * this.interval;
    const wanted = this.span;
    const known = this.samples.length > 0;
    const answer = await this.ask(
      known ? Math.min(wanted, AGAIN * this.interval + this.behind(now)) : wanted,
    );
    if (wanted < this.span) return false;
    this.asked = now;
    this.interval = answer.interval;
    this.due = now + 1000 * answer.interval;
    this.at = answer.at;
    this.samples = joined(this.samples, answer.samples, answer.at - this.span);
    return true;
  }

  behind(now) {
    return Math.ceil(Math.max(0, now - this.asked) / 1000);
  }

  /** Returns the samples with their Unix time in seconds; a null marks a gap. */
  points() {
    const points = [];
    const first = this.at - this.span;
    for (const sample of this.samples.filter((each) => each.at >= first)) {
      const before = points.at(-1);
      if (before && sample.at - before.at > GAP * this.interval) points.push(null);
      points.push(sample);
    }
    return points;
  }
}

/** Merges the samples of a response, from `first` on, without duplicates. */
export function joined(samples, more, first) {
  const known = new Set(samples.map((each) => each.at));
  const fresh = more.filter((each) => !known.has(each.at));
  return [...samples, ...fresh].filter((each) => each.at >= first).sort((a, b) => a.at - b.at);
}
