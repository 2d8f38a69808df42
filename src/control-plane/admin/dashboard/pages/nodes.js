// The nodes of the cluster, the workers of this one, and the history of any.

import { address } from "../address.js";
import { ask, pastOfNode } from "../api.js";
import { LATENCY, LOAD, RESPONSES } from "./backend.js";
import { el, patch } from "../elements/dom.js";
import { bytes, count, millis, span, whole } from "../format.js";
import { History } from "../charts/history.js";
import { members, nodeLoad } from "../load.js";
import { card, facts, figure, heading, marked, quiet, shareBar } from "../elements/parts.js";
import { table } from "../elements/table.js";

/** Number of responses over which the load of workers is averaged. */
const STATUSES_MAX = 10;

const ACTIVE = {
  title: "Connections and requests",
  format: count,
  least: 4,
  series: [
    { label: "connections", value: (sample) => sample.connections },
    { label: "in flight", kind: "second", value: (sample) => sample.in_flight },
  ],
};

function standingOf({ standing, reported, differs, certificates_differ: hasOthers }) {
  const phase = standing === "alive" && reported && reported.phase !== "serving" && reported.phase;
  const health =
    standing === "dead" || differs
      ? "failing"
      : standing === "suspect" || hasOthers
        ? "degraded"
        : standing === "alive"
          ? "good"
          : "paused";
  return marked(
    health,
    [standing, phase, differs && "config mismatch", hasOthers && "other files"]
      .filter(Boolean)
      .join(", "),
  );
}

function epochsOf({ workers, late }) {
  if (workers.length === 0) return "\u2013";
  const text = workers.every((epoch) => epoch === workers[0])
    ? `${workers[0]} on all ${workers.length}`
    : workers.join(" ");
  return late > 0 ? marked("degraded", `${text}, ${late} behind`) : text;
}

const NODES = [
  {
    title: "Node",
    kind: "name",
    show: (row) => [
      el("a", { href: address(["nodes", row.node]) }, row.node),
      row.this && quiet(" (this node)"),
    ],
  },
  { title: "Status", kind: "wraps", show: standingOf },
  { title: "Epoch of workers", kind: "wraps", show: epochsOf },
  { title: "Address", kind: "often", show: (row) => quiet(row.address ?? "\u2013") },
  { title: "Connections", kind: "number rare", show: (row) => count(row.reported?.connections) },
  { title: "In flight", kind: "number often", show: (row) => count(row.reported?.in_flight) },
  { title: "Last heard", kind: "number often", show: (row) => millis(row.heard_ms) },
];

const WORKERS = [
  {
    title: "Worker",
    show: (row) =>
      marked(
        { running: "good", died: "failing" }[row.state] ?? "paused",
        `${row.worker}${row.state === "running" ? "" : ` ${row.state}`}`,
      ),
  },
  { title: "Epoch", kind: "number", show: (row) => String(row.epoch) },
  { title: "Share of requests", show: (row) => shareBar(row.share) },
  {
    title: "Conns",
    help: "open connections",
    kind: "number rare",
    show: (row) => count(row.connections),
  },
  {
    title: "Batch",
    help: "completions per iteration of the event loop",
    kind: "number often",
    show: (row) => count(row.batch),
  },
  {
    title: "Starved/s",
    help: "times the kernel ran out of receive buffers",
    kind: "number often",
    show: (row) => count(row.starved),
  },
];

/** Maximum number of certificates that are listed, and the time for which the list is kept. */
const CERTIFICATES_MAX = 50;
const CERTIFICATES_MS = 30_000;

const CERTIFICATES = [
  { title: "Names", kind: "name", show: (row) => row.names.join(", ") || row.file },
  { title: "Issuer", kind: "wraps often", show: (row) => quiet(row.issuer) },
  { title: "Days left", kind: "number", show: (row) => String(row.days_left ?? "\u2013") },
  {
    title: "State",
    kind: "wraps",
    show: (row) =>
      row.error || row.days_left < 0
        ? marked("failing", row.error ?? "expired")
        : marked("good", "valid"),
  },
];

export class Nodes {
  title = "Nodes";

  constructor({ parts: [, name], params }) {
    this.name = name;
    this.statuses = [];
    this.figures = el("dl", { id: "figures", class: "card figures" });
    this.nodes = el("div");
    this.facts = el("div", { class: "card-body" });
    this.workers = el("div");
    this.whose = quiet();
    this.certificates = el("div");
    this.certificatesAt = 0;
    this.history = new History(
      [RESPONSES, LATENCY, ACTIVE, LOAD],
      (seconds) => pastOfNode(this.name, seconds),
      { range: params.range, beside: this.whose },
    );
    this.node = el(
      "div",
      { class: "page" },
      heading(this.title),
      this.figures,
      card("cluster", "Cluster", null, this.nodes),
      this.history.node,
      el(
        "div",
        { class: "pair" },
        card("facts", "This node", null, this.facts),
        card("workers", "Its workers", null, this.workers),
      ),
      card("certificates", "Certificates", quiet("Ordered by expiry"), this.certificates),
    );
  }

  async load() {
    if (Date.now() < this.certificatesAt + CERTIFICATES_MS) return;
    const { items } = await ask("GET", "/v1/certificates");
    this.certificatesAt = Date.now();
    items.sort((a, b) => Boolean(b.error) - Boolean(a.error) || a.days_left - b.days_left);
    const more = items.length - CERTIFICATES_MAX;
    patch(
      this.certificates,
      table(CERTIFICATES, items.slice(0, CERTIFICATES_MAX), { empty: "No certificates." }),
      more > 0 && el("p", { class: "empty" }, `and ${whole(more)} more`),
    );
  }

  show(_, status) {
    const { cluster, node, system } = status;
    this.name ??= cluster.find((each) => each.this).node;
    this.statuses = [...this.statuses, status].slice(-STATUSES_MAX);
    const load = nodeLoad(status, this.statuses[0]);
    const alive = cluster.filter((each) => each.standing === "alive").length;
    const scope = `All nodes, last ${system.seconds} s`;
    const added = (title, times) =>
      figure(title, millis(times?.p50), { note: `median; 99 % within ${millis(times?.p99)}` });
    patch(
      this.figures,
      figure("Nodes alive", `${alive} of ${cluster.length}`, {
        note: system.missing.length > 0 && `no figures from ${system.missing.join(", ")}`,
      }),
      // For a single node, the overview has these.
      cluster.length > 1 && [
        figure("Requests", `${count(system.requests_per_second)} /s`, { note: scope }),
        figure("Latency, p99", millis(system.latency_ms?.p99), {
          note: `p50 ${millis(system.latency_ms?.p50)}, p95 ${millis(system.latency_ms?.p95)}`,
        }),
      ],
      figure(
        "Available",
        system.availability === null
          ? "\u2013"
          : `${Number((100 * system.availability).toFixed(3))} %`,
        { note: scope },
      ),
      added("weir adds to requests", system.added_to_requests_ms),
      added("weir adds to responses", system.added_to_responses_ms),
    );
    patch(this.nodes, table(NODES, members(cluster), { key: (row) => row.node }));
    const days = node.certificate_days_left;
    patch(
      this.facts,
      facts([
        ["Host", `${node.name}, process ${node.pid}`],
        ["Version", `weir ${node.version} with ${status.workers[0]?.io}`],
        ["State", `${node.phase} for ${span(node.uptime_ms)}`],
        ["Configuration", el("code", {}, node.config)],
        ["Store", status.store && `${status.store.sight}, revision ${status.store.revision}`],
        [
          "Certificates",
          days !== null &&
            (days > 3650
              ? "valid for more than 10 years"
              : days < 0
                ? "one has expired"
                : `valid for ${whole(days)} more days`),
        ],
        [
          "Resources",
          `${load.cpu?.toFixed(2) ?? "\u2013"} CPUs, ${bytes(node.resident_bytes)}, ` +
            `${whole(node.open_fds)} of ${whole(node.max_fds)} file descriptors`,
        ],
      ]),
    );
    patch(this.workers, table(WORKERS, load.workers, { empty: "No workers." }));
    patch(this.whose, `Node ${this.name}`);
    this.history.follow();
  }
}
