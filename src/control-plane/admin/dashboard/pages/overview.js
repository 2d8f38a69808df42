// The first page: what needs attention, one row of figures, the traffic map and the history.

import { ask, pastOfTraffic, traffic } from "../api.js";
import { Attention } from "../elements/attention.js";
import { el, patch } from "../elements/dom.js";
import { bytes, count, millis, percent, time, whole } from "../format.js";
import { History } from "../charts/history.js";
import { TrafficMap } from "../charts/map.js";
import {
  card,
  failedShare,
  failures,
  figure,
  link,
  marked,
  quiet,
  scopeOf,
  windowOf,
} from "../elements/parts.js";
import { table } from "../elements/table.js";

const micros = (value) => (value === null ? null : 1000 * value);

const unserved = (sample) => sample.failures - (sample.held_back ?? 0);

const CHARTS = [
  {
    title: "Requests per second",
    format: count,
    series: [
      { label: "all", value: (sample) => sample.requests },
      { label: "4xx", kind: "degraded", value: (sample) => sample.client_errors },
      { label: "unserved", kind: "failing", value: unserved },
      { label: "held back", kind: "paused", value: (sample) => sample.held_back },
    ],
  },
  {
    title: "Latency",
    format: time,
    log: true,
    heat: (sample) => sample.latencies,
    series: [
      { label: "p50", value: (sample) => micros(sample.p50_ms) },
      { label: "p99", kind: "second", value: (sample) => micros(sample.p99_ms) },
    ],
  },
];

const errorsOf = (row) =>
  Object.entries(row.errors)
    .sort((a, b) => b[1] - a[1])
    .map(([kind, rate]) => `${count(rate)} ${kind.replaceAll("_", " ")}`)
    .join(", ");

const LISTENERS = [
  {
    title: "Listener",
    kind: "name",
    show: (row) => marked(row.health, link("listener", row.name)),
  },
  {
    title: "Address",
    kind: "rare",
    show: (row) => [row.addresses.join(", "), " ", quiet(row.protocol)],
  },
  {
    title: "Req/s",
    help: "requests per second",
    kind: "number",
    show: (row) => (["tcp", "udp"].includes(row.protocol) ? "\u2013" : count(row.requests)),
  },
  { title: "Unserved", kind: "number", show: failures },
  {
    title: "Conn/s",
    help: "new connections per second",
    kind: "number often",
    show: (row) => count(row.accepted),
  },
  {
    title: "Open",
    help: "open connections",
    kind: "number rare",
    show: (row) => count(row.connections),
  },
  { title: "Errors per second", show: (row) => errorsOf(row) || quiet("none") },
];

export class Overview {
  title = "Overview";

  constructor({ params }) {
    this.attention = new Attention();
    this.figures = el("dl", { id: "figures", class: "card figures" });
    this.map = new TrafficMap();
    this.history = new History(CHARTS, pastOfTraffic, {
      range: params.range,
      beside: quiet("This node. Triangles mark changes"),
    });
    this.listeners = el("div");
    this.node = el(
      "div",
      { class: "page" },
      el("h1", { class: "unseen" }, this.title),
      this.attention.node,
      this.figures,
      this.map.node,
      this.history.node,
      card("listeners", "Listeners", null, this.listeners),
    );
  }

  async load(status) {
    this.attention.show(status.attention);
    const [now, changes] = await Promise.all([traffic(), ask("GET", "/v1/changes?limit=50")]);
    this.history.marks = changes.items.map((change) => ({
      at: change.at_ms / 1000,
      label: `epoch ${change.id}, ${change.author}`,
    }));
    return now;
  }

  show(now) {
    const { total, backends, backends_up: up } = now;
    const others = { requests: total.requests - total.held_back, failures: unserved(total) };
    patch(
      this.figures,
      figure("Requests", `${count(total.requests)} /s`, { note: scopeOf(now) }),
      figure("Unserved requests", percent(failedShare(others)), {
        health: others.failures > 0 && "failing",
        note:
          total.held_back > 0
            ? `besides ${count(total.held_back)} /s held back`
            : `${windowOf(now)}; 4xx: ` +
              percent(total.requests > 0 ? total.client_errors / total.requests : null),
      }),
      figure("Latency, p99", millis(total.p99_ms), { note: `median: ${millis(total.p50_ms)}` }),
      figure("Backends up", `${whole(up)} of ${whole(backends)}`, {
        note: up < backends ? `${whole(backends - up)} down or paused` : "",
      }),
      figure("Connections", count(total.connections), {
        note: `${count(total.accepted)} new per second`,
      }),
      figure("Sent", `${bytes(total.bytes_sent)}/s`, {
        note: `received: ${bytes(total.bytes_received)}/s`,
      }),
    );
    this.map.show(now.map, scopeOf(now));
    patch(
      this.listeners,
      table(LISTENERS, now.listeners, { empty: "No listeners.", key: (row) => row.name }),
    );
    this.history.follow();
  }
}
