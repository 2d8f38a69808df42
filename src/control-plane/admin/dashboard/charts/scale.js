// The axes of charts. Pure functions, tested without a browser.

/** Returns {ticks, share(value)} for an axis from zero that includes `most`. */
export function linear(most) {
  const power = 10 ** Math.floor(Math.log10(most / 4));
  const step = power * [1, 2, 5, 10].find((factor) => 4 * factor * power >= most);
  const steps = Math.ceil(most / step - 1e-9);
  return {
    ticks: Array.from({ length: steps + 1 }, (_, index) => index * step),
    share: (value) => value / (steps * step),
  };
}

/** Returns the same for an axis of powers of ten that includes `least` and `most`. */
export function logarithmic(least, most) {
  const low = Math.floor(Math.log10(least));
  const decades = Math.max(1, Math.ceil(Math.log10(most)) - low);
  return {
    ticks: Array.from({ length: decades + 1 }, (_, index) => 10 ** (low + index)),
    share: (value) => Math.min(1, Math.max(0, (Math.log10(value) - low) / decades)),
  };
}

/** Returns at most `most` round times between two, all in seconds since 1970. */
export function times(from, to, most) {
  const step =
    [15, 30, 60, 120, 300, 600, 900, 1800].find((each) => (to - from) / each < most) ?? 3600;
  const first = Math.ceil(from / step) * step;
  return {
    step,
    ticks: Array.from(
      { length: Math.floor((to - first) / step) + 1 },
      (_, index) => first + index * step,
    ),
  };
}
