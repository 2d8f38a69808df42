// Formats numbers with three significant digits and a unit.

/** Formats a number with a decimal prefix: 12.3 k. */
export function count(value) {
  if (value == null || !Number.isFinite(value)) return "\u2013";
  const size = Math.abs(value);
  for (const [unit, of] of [
    [1e9, "G"],
    [1e6, "M"],
    [1e4, "k"],
  ]) {
    if (size >= unit) return `${digits(value / (unit === 1e4 ? 1e3 : unit))} ${of}`;
  }
  return size >= 100 || Number.isInteger(value) ? String(Math.round(value)) : digits(value);
}

/** Formats a number of things in full: 4,992. */
export const whole = (value) => value.toLocaleString("en");

/** Removes the zeros after the point from a formatted number, for the labels of an axis. */
export const rounded = (text) => text.replace(/(\.\d*?)0+\b/, "$1").replace(/\.(?!\d)/, "");

/** Formats bytes with a binary prefix. */
export function bytes(value) {
  let size = value;
  for (const unit of ["B", "KiB", "MiB", "GiB"]) {
    if (size < 1000) return `${unit === "B" ? Math.round(size) : digits(size)} ${unit}`;
    size /= 1024;
  }
  return `${digits(size)} TiB`;
}

/** Formats a number of microseconds as a duration. */
export function time(micros) {
  if (micros == null || !Number.isFinite(micros)) return "\u2013";
  if (micros < 1000) return `${Math.round(micros)} \u00b5s`;
  if (micros < 1e6) return `${digits(micros / 1e3)} ms`;
  return `${digits(micros / 1e6)} s`;
}

/** Formats a number of milliseconds as a duration. */
export const millis = (value) => time(value == null ? null : 1000 * value);

/** Formats a share from 0 to 1 in percent. */
export function percent(share) {
  if (share == null || !Number.isFinite(share)) return "\u2013";
  const value = 100 * share;
  if (value > 0 && value < 0.01) return "<0.01 %";
  return `${value === 0 ? "0" : value.toFixed(value < 10 ? 2 : 1)} %`;
}

/** Formats a number of milliseconds in its one or two largest units: 59 s, 12 min, 3 h 5 min. */
export function span(milliseconds) {
  const seconds = Math.max(0, Math.round(milliseconds / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86400)
    return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86400)} d ${Math.floor((seconds % 86400) / 3600)} h`;
}

/** Formats the local time of day. */
export function clock(unixMillis) {
  return new Date(unixMillis).toLocaleTimeString("en-GB");
}

function digits(value) {
  const size = Math.abs(value);
  return value.toFixed(size >= 100 ? 0 : size >= 10 ? 1 : 2);
}
