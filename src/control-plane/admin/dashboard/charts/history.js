// Charts of the last hour. They begin with what the node has recorded, and share one marked time,
// which the pointer and the arrow keys move.

import { remember } from "../address.js";
import { Chart } from "./chart.js";
import { choice, el } from "../elements/dom.js";
import { card } from "../elements/parts.js";
import { Past } from "./past.js";

const SPANS = [
  ["300", "5 minutes"],
  ["900", "15 minutes"],
  ["3600", "1 hour"],
];

/** The charts of a node that has just started cover this many seconds. */
const SPAN_MIN = 60;

const STEPS = {
  ArrowLeft: -1,
  ArrowRight: 1,
  PageDown: -12,
  PageUp: 12,
  Home: -Infinity,
  End: Infinity,
};

export class History {
  /**
   * `ask(seconds)` fetches samples. `beside` follows the title. Optional charts need data to be
   * shown.
   */
  constructor(charts, ask, { range, beside = [] }) {
    const span = choice("Range", "range", SPANS, range);
    this.span = span.querySelector("select");
    this.span.onchange = () => {
      remember({ range: this.span.value });
      this.past.look(Number(this.span.value));
      this.follow();
    };
    this.charts = charts.map((options) =>
      Object.assign(new Chart(options), { isOptional: options.optional === true }),
    );
    for (const chart of this.charts) {
      chart.plot.onpointermove = (event) =>
        this.markNear(this.from + chart.shareAt(event.clientX) * (this.past.at - this.from));
      chart.plot.onpointerleave = chart.plot.onblur = () => this.markNear(null);
      chart.plot.onkeydown = (event) => this.step(event);
    }
    const body = el(
      "div",
      { class: "card-body charts" },
      this.charts.map((chart) => chart.node),
    );
    this.node = card("history", "History", [beside, el("div", { class: "bar last" }, span)], body);
    this.marks = [];
    this.of(ask);
    new ResizeObserver(() => requestAnimationFrame(() => this.draw())).observe(body);
  }

  /** Switches the charts to other samples. */
  of(ask) {
    this.past = new Past(ask, Number(this.span.value));
    this.known = [];
    this.marked = null;
  }

  /** Fetches and draws new samples when they are due. */
  async follow() {
    const { past } = this;
    // The header reports an unreachable node; known samples stay on the charts.
    const isNew = await past.follow(performance.now()).catch(() => false);
    if (isNew && past === this.past) this.draw();
  }

  /** Marks the sample that is closest to a time, or none. */
  markNear(at) {
    const distance = (point) => Math.abs(point.at - at);
    const nearest =
      at === null ? null : (this.known.toSorted((a, b) => distance(a) - distance(b))[0] ?? null);
    if (nearest === this.marked) return;
    this.marked = nearest;
    this.draw();
  }

  step(event) {
    if (!Object.hasOwn(STEPS, event.key) || this.known.length === 0) return;
    event.preventDefault();
    const last = this.known.length - 1;
    const place = this.marked ? this.known.indexOf(this.marked) : last;
    this.markNear(this.known[Math.min(last, Math.max(0, place + STEPS[event.key]))].at);
  }

  draw() {
    const { past } = this;
    if (past.at === 0) return;
    const points = past.points();
    this.known = points.filter(Boolean);
    if (!this.known.includes(this.marked)) this.marked = null;
    this.from = Math.min(past.at - SPAN_MIN, this.known[0]?.at ?? Infinity);
    for (const chart of this.charts) {
      chart.node.hidden =
        chart.isOptional &&
        !this.known.some((point) => chart.series.some((each) => each.value(point) != null));
    }
    const view = {
      from: this.from,
      to: past.at,
      interval: past.interval,
      marked: this.marked,
      marks: this.marks,
    };
    for (const chart of this.charts) chart.draw(points, view);
  }
}
