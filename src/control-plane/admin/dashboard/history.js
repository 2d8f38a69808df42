// Charts of the last hour of a node or a backend. A slider, usable by mouse, touch and keyboard,
// selects one point in time and shows its values.

import { Lines } from "./chart.js";
import { choice, el, put, set } from "./dom.js";
import { clock, count, percent, time } from "./format.js";
import { Past } from "./past.js";

const SPANS = [["300", "5 minutes"], ["900", "15 minutes"], ["3600", "1 hour"]];
const AGO = { 300: "5 min ago", 900: "15 min ago", 3600: "1 h ago" };

const micros = (sample) => (sample.latency_ms === undefined ? null : 1000 * sample.latency_ms);
const cpu = { label: "CPU", value: (sample) => sample.cpu ?? null };
const memory = { label: "memory", kind: "second", value: (sample) => sample.memory ?? null };
const load = { title: "CPU and memory in use", series: [cpu, memory], format: percent, least: 0.1 };
const latency = { title: "Latency, mean", series: [{ label: "mean", value: micros }], format: time, log: true };
const answers = { title: "Responses per second", series: [{ label: "responses", value: (sample) => sample.answers_per_second }], format: count };

/** The charts of a node. */
export const OF_NODE = [load, latency, answers, {
  title: "Active", format: count,
  series: [
    { label: "connections", value: (sample) => sample.connections },
    { label: "in flight", kind: "second", value: (sample) => sample.in_flight },
  ],
}];

/** The charts of a backend; CPU and memory are shown only if it reports them. */
export const OF_BACKEND = [latency, answers, {
  title: "Active", format: count,
  series: [
    { label: "in flight", value: (sample) => sample.in_flight },
    { label: "reported", kind: "second", value: (sample) => sample.active ?? null },
  ],
}, { ...load, optional: true }];

export class History {
  /** `more` are controls placed before the time range. */
  constructor(charts, name, more = []) {
    const span = choice("Time range", "span", SPANS, "300");
    this.span = span.querySelector("select");
    this.span.addEventListener("change", () => this.look());
    this.moment = el("input", { type: "range", min: 0, max: 0, value: 0, "aria-label": `Point in time for ${name}`,
      oninput: () => this.choose() });
    this.said = el("span", { class: "quiet" });
    this.charts = charts.map((chart) => {
      const figure = el("figure");
      return { ...chart, figure, lines: new Lines(figure, chart.title, chart.series, chart) };
    });
    this.node = el("div", { class: "history" },
      el("div", { class: "bar" }, ...more, span, el("label", { class: "moment" }, "Time", this.moment), this.said),
      el("div", { class: "charts" }, ...this.charts.map((chart) => chart.figure)));
    this.past = null;
    this.marked = null;
  }

  /** Switches the charts to the data that `ask(seconds)` returns. */
  of(ask) {
    this.past = new Past(ask, Number(this.span.value));
    this.marked = null;
    this.draw();
  }

  look() {
    this.past?.look(Number(this.span.value));
    this.marked = null;
    this.draw();
    this.follow();
  }

  /** Fetches and draws new samples when they are due. */
  async follow() {
    const { past } = this;
    try {
      if (await past?.follow(performance.now()) && past === this.past) this.draw();
    } catch {
      // The page header reports an unreachable node; known samples stay on the charts.
    }
  }

  choose() {
    const index = Number(this.moment.value);
    // At its right end the slider follows new samples.
    this.marked = index === Number(this.moment.max) ? null : this.known[index].at;
    this.draw();
  }

  draw() {
    const { past } = this;
    const points = past?.points() ?? [];
    this.known = points.filter((point) => point !== null);
    const last = this.known.length - 1;
    // Once the selected sample has expired, the oldest one is selected.
    const found = this.marked === null ? -1 : this.known.findIndex((point) => point.at >= this.marked);
    const place = found < 0 ? last : found;
    set(this.moment, "max", String(Math.max(0, last)));
    this.moment.value = String(Math.max(0, place));
    this.moment.disabled = last < 1;
    const isNow = place === last;
    const when = isNow ? "now" : clock(1000 * this.known[place].at);
    put(this.said, last < 0 ? "no data yet" : when);
    const span = past?.span ?? Number(this.span.value);
    const view = {
      width: span,
      ago: AGO[span],
      when,
      mark: isNow ? null : points.indexOf(this.known[place]),
      x: (index) => points[index].at - (past.at - span),
    };
    for (const chart of this.charts) {
      const isTold = (point) => chart.series.some((each) => each.value(point) !== null);
      chart.figure.hidden = chart.optional === true && !this.known.some(isTold);
      chart.lines.draw(points, view);
    }
    const shown = this.charts.filter((chart) => !chart.figure.hidden);
    set(this.moment, "aria-valuetext", `${when}: ${shown.map((chart) => chart.lines.words()).join("; ")}`);
  }
}
