// A line chart with axes. Its legend shows the values at the marked time.

import { el, patch, set, svg } from "../elements/dom.js";
import { clock, rounded } from "../format.js";
import { linear, logarithmic, times } from "./scale.js";

const HEIGHT = 168;
const MARGIN = { left: 54, right: 6, top: 14, bottom: 22 };
/** Width that a label of the time axis needs. */
const LABEL_WIDTH = 76;
/** Number of shades of a heat map. */
const SHADES = 5;

export class Chart {
  /**
   * `series` are {label, kind, value(point)}. The scale ends at `least` or above. With `heat`, the
   * distribution that `heat(point)` returns is drawn behind the lines.
   */
  constructor({ title, series, format, log = false, least = log ? 1000 : 1, heat = null }) {
    Object.assign(this, { title, series, format, log, least, heat });
    this.key = el("span", { class: "key" });
    this.picture = svg("svg", { height: HEIGHT, "aria-hidden": "true" });
    this.plot = el(
      "div",
      { class: "plot", tabindex: 0, role: "slider", "aria-label": `${title}: point in time` },
      this.picture,
    );
    this.node = el("figure", {}, el("figcaption", {}, el("b", {}, title), this.key), this.plot);
  }

  /** Returns the share of the time range at a position of the pointer. */
  shareAt(clientX) {
    const { left, width } = this.plot.getBoundingClientRect();
    return (clientX - left - MARGIN.left) / (width - MARGIN.left - MARGIN.right);
  }

  /** Draws points, of which null is a gap. `marks` are times to point out, as {at, label}. */
  draw(points, { from, to, interval, marked, marks }) {
    const right = this.plot.clientWidth - MARGIN.right;
    if (right <= MARGIN.left) return;
    const bottom = HEIGHT - MARGIN.bottom;
    const known = points.filter(Boolean);
    const values = known
      .flatMap((point) => this.series.map((each) => each.value(point)))
      .filter((value) => value > 0);
    const most = Math.max(this.least, ...values);
    const scale = this.log ? logarithmic(Math.min(most / 2, ...values), most) : linear(most);
    const x = (at) =>
      Number(
        (MARGIN.left + (Math.max(0, at - from) / (to - from)) * (right - MARGIN.left)).toFixed(1),
      );
    const y = (value) => Number((bottom - scale.share(value) * (bottom - MARGIN.top)).toFixed(1));
    const { step, ticks } = times(from, to, (right - MARGIN.left) / LABEL_WIDTH);
    const upright = (kind, at) =>
      svg("line", { class: kind, x1: x(at), x2: x(at), y1: MARGIN.top, y2: bottom });
    // A cell reaches halfway to its neighbours, because samples can be late.
    const cell = (index, row) => {
      const edge = (side) =>
        Math.min(
          right,
          x(
            (points[index].at + (points[index + side]?.at ?? points[index].at + side * interval)) /
              2,
          ),
        );
      return `M${edge(-1)} ${y(2 ** (row / 4))}H${edge(1)}V${y(2 ** ((row + 1) / 4))}H${edge(-1)}Z`;
    };
    const lines = this.series.map((each, index) => {
      const runs = runsOf(points, each.value).map((run) =>
        run.map(([at, value]) => [x(at), y(value)]),
      );
      const area = (run) => `M${run[0][0]} ${bottom}L${run.join("L")}L${run.at(-1)[0]} ${bottom}Z`;
      const isFlat = index > 0 && !known.some((point) => each.value(point) > 0);
      return svg(
        "g",
        { class: each.kind },
        index === 0 && !this.log && svg("path", { class: "area", d: runs.map(area).join("") }),
        svg("path", {
          class: "series",
          d: isFlat ? "" : runs.map((run) => `M${run.join("L")}h0`).join(""),
        }),
      );
    });
    patch(
      this.picture,
      svg(
        "g",
        { class: "axis" },
        scale.ticks.map((value) => [
          svg("line", { x1: MARGIN.left, x2: right, y1: y(value), y2: y(value) }),
          svg(
            "text",
            { x: MARGIN.left - 8, y: y(value) + 4, "text-anchor": "end" },
            rounded(this.format(value)),
          ),
        ]),
      ),
      svg(
        "g",
        { class: "axis" },
        ticks
          .filter((at) => x(at) < right - 22)
          .map((at) => [
            svg("line", { x1: x(at), x2: x(at), y1: bottom, y2: bottom + 4 }),
            svg(
              "text",
              { x: x(at), y: HEIGHT - 4, "text-anchor": "middle" },
              clock(1000 * at).slice(0, step < 60 ? 8 : 5),
            ),
          ]),
      ),
      svg("g", { class: "heat" }, this.heat && shades(points, this.heat, cell)),
      svg(
        "g",
        { class: "changes" },
        marks
          .filter(({ at }) => at >= from && at <= to)
          .map(({ at, label }) =>
            svg(
              "g",
              {},
              svg("title", {}, label),
              upright(null, at),
              svg("path", { d: `M${x(at) - 4} ${MARGIN.top - 8}h8l-4 7z` }),
            ),
          ),
      ),
      lines,
      marked && upright("cursor", marked.at),
    );

    const words = (each, point) => `${each.label} ${this.format(each.value(point))}`;
    patch(
      this.key,
      marked && el("span", {}, clock(1000 * marked.at)),
      this.series.map((each) =>
        el("i", { class: each.kind }, marked ? words(each, marked) : each.label),
      ),
    );
    const told = marked ?? known.at(-1);
    set(this.plot, "aria-valuemax", String(Math.max(0, known.length - 1)));
    set(this.plot, "aria-valuenow", String(Math.max(0, known.indexOf(told))));
    set(
      this.plot,
      "aria-valuetext",
      told
        ? `${clock(1000 * told.at)}: ${this.series.map((each) => words(each, told)).join(", ")}`
        : "no data yet",
    );
  }
}

/** Returns the sequences of [time, value] between the gaps. */
function runsOf(points, valueAt) {
  const runs = [[]];
  for (const point of points) {
    const value = point && valueAt(point);
    if (value == null) runs.push([]);
    else runs.at(-1).push([point.at, value]);
  }
  return runs.filter((run) => run.length > 0);
}

/** Returns a path for each shade: the darker a cell, the more requests of its time it has. */
function shades(points, rowsOf, cell) {
  const paths = Array(SHADES).fill("");
  for (const [index, point] of points.entries()) {
    const rows = point ? rowsOf(point) : [];
    const peak = Math.max(...rows.map(([, requests]) => requests));
    for (const [row, requests] of rows)
      paths[Math.ceil(SHADES * Math.sqrt(requests / peak)) - 1] += cell(index, row);
  }
  return paths.map((d, shade) => svg("path", { d, opacity: (0.04 + 0.07 * shade).toFixed(2) }));
}
