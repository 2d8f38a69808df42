// All panels: tiles, errors, groups, backends, cluster, workers, shards and events.

import { changePolicy } from "./change.js";
import { bar, button, el, put, set, setBar } from "./dom.js";
import { bytes, clock, count, percent, span, time } from "./format.js";
import { isUsed } from "./rates.js";
import { isOnTrial } from "./trial.js";
import { Table } from "./table.js";

/** The current totals. */
export class Tiles {
  constructor(place) {
    this.tiles = ["Requests /s", "p50", "p99", "p99.9", "5xx responses", "Errors /s", "Connections", "Received /s", "Sent /s"]
      .map((title) => {
        const value = el("dd", {}, "\u2013");
        const node = el("div", {}, el("dt", {}, title), value);
        place.append(node);
        return { node, value };
      });
  }

  show(frame) {
    if (!frame) return;
    const faults = frame.faults.reduce((sum, [, rate]) => sum + rate, 0);
    const errors = frame.requests > 0 ? frame.codes[5] / frame.requests : 0;
    const values = [count(frame.requests), time(frame.p50), time(frame.p99), time(frame.p999), percent(errors),
      count(faults), count(frame.connections), bytes(frame.received), bytes(frame.sent)];
    values.forEach((value, index) => put(this.tiles[index].value, value));
    set(this.tiles[4].node, "class", errors > 0 ? "trouble" : "");
    set(this.tiles[5].node, "class", faults > 0 ? "trouble" : "");
  }
}

/** The requests of the whole cluster in the last minute, as the node reports them. */
export class System {
  constructor(place, scope) {
    this.scope = scope;
    this.values = ["Requests /s", "p50", "p95", "p99", "Available", "Added to requests", "Added to responses"].map((title) => {
      const value = el("dd", {}, "\u2013");
      place.append(el("div", {}, el("dt", {}, title), value));
      return value;
    });
  }

  show(system) {
    const { latency_ms: latency, added_to_requests_ms: request, added_to_responses_ms: response } = system;
    const millis = (value) => time(value === undefined ? null : 1000 * value);
    const share = system.availability === null ? "\u2013" : `${Number((100 * system.availability).toFixed(3))} %`;
    const values = [count(system.requests_per_second), millis(latency?.p50), millis(latency?.p95), millis(latency?.p99), share,
      millis(request?.p50), millis(response?.p50)];
    values.forEach((value, index) => put(this.values[index], value));
    const missing = system.missing.length ? `; no figures of ${system.missing.join(", ")}` : "";
    put(this.scope, `${system.nodes === 1 ? "1 node" : `${system.nodes} nodes`}, last ${system.seconds} s${missing}. Added is the median ` +
      `time that weir itself takes; p99 ${millis(request?.p99)} for requests, ${millis(response?.p99)} for responses.`);
  }
}

/** Responses by status class and errors by kind. */
export class Faults {
  constructor(figure) {
    this.note = el("span", { class: "quiet" });
    this.list = el("ul", { class: "list" });
    figure.append(el("figcaption", {}, el("b", {}, "Responses and errors, per second"), this.note), this.list);
  }

  show(frame) {
    const lines = frame
      ? [
          ...frame.codes.map((rate, kind) => [`${kind}xx`, rate, kind === 5]).filter(([, rate]) => rate > 0),
          ...frame.faults.map(([name, rate]) => [name.replaceAll("_", " "), rate, true]),
        ]
      : [];
    this.list.replaceChildren(...lines.map(([name, rate, isTrouble]) =>
      el("li", { class: isTrouble ? "trouble" : null }, el("span", {}, name), el("span", {}, count(rate)))));
    put(this.note, lines.length === 0 ? "no traffic" : "");
  }
}

/** What needs attention. `choose` shows the backends of a group. */
export class Problems {
  constructor(place, choose) {
    this.place = place;
    this.choose = choose;
    this.list = place.querySelector("ul");
    this.drawn = [];
  }

  /** Replaces only the lines that differ: some change every second, and others may have the focus. */
  show(problems) {
    this.place.hidden = problems.length === 0;
    while (this.list.childElementCount > problems.length) this.list.lastChild.remove();
    problems.forEach(({ text, group }, index) => {
      if (this.drawn[index] === text) return;
      const line = el("li", { class: "notice" }, group ? button(text, () => this.choose(group), { class: "text" }) : text);
      if (index < this.list.childElementCount) this.list.children[index].replaceWith(line);
      else this.list.append(line);
    });
    this.drawn = problems.map(({ text }) => text);
  }
}

/** Creates the table of listeners. */
export function listenersTable(place) {
  const [number, first] = ["number", "descending"];
  return new Table(place, {
    caption: "Listeners: where they lead, and traffic in the last second",
    empty: "No listeners.",
    rows: 100,
    sort: "name",
    descending: false,
    columns: [
      { key: "name", title: "Listener", format: (row) => row.name },
      { key: "address", title: "Address", format: (row) => row.address },
      { key: "protocol", title: "Protocol", hide: "rare", format: (row) => row.protocol ?? "" },
      { key: "leadsTo", title: "Leads to", format: (row) => row.leadsTo },
      { key: "requests", title: "Req /s", help: "requests", kind: number, first, format: (row) => count(row.requests) },
      { key: "accepted", title: "Conn /s", help: "connections accepted", kind: number, hide: "often", first, format: (row) => count(row.accepted) },
      { key: "connections", title: "Conns", help: "connections open", kind: number, hide: "rare", first, format: (row) => count(row.connections) },
      { key: "failures", title: "Errors /s", kind: number, first, format: (row) => count(row.failures) },
    ],
  });
}

/** Creates the table of sites. */
export function sitesTable(place) {
  const [number, first] = ["number", "descending"];
  return new Table(place, {
    caption: "Sites: their hosts and listeners, where they lead, and traffic in the last second",
    empty: "No matching sites.",
    rows: 100,
    sort: "requests",
    descending: true,
    columns: [
      { key: "name", title: "Site", format: (row) => row.name },
      { key: "hosts", title: "Hosts", hide: "rare", format: (row) => row.hosts },
      { key: "listeners", title: "Listeners", hide: "often", format: (row) => row.listeners },
      { key: "leadsTo", title: "Leads to", format: (row) => row.leadsTo },
      { key: "requests", title: "Req /s", help: "requests", kind: number, first, format: (row) => count(row.requests) },
      { key: "failures", title: "5xx /s", help: "responses with a status of 500 or above", kind: number, first, format: (row) => count(row.failures) },
    ],
  });
}

/** Creates the table of groups. `choose` shows the backends of a group. */
export function groupsTable(place, choose, policies) {
  const named = {
    make: (row) => button("", () => choose(row().name), { class: "text" }),
    show: (node, row) => put(node, row.name),
  };
  const policy = {
    make: (row) => button("", () => changePolicy(row(), policies()), { class: "text" }),
    show: (node, row) => {
      put(node, row.policy ?? "removing");
      node.disabled = row.policy === null || isOnTrial(row.name);
      set(node, "aria-label", `${row.policy ?? "removing"}: change the policy of ${row.name}`);
    },
  };
  const up = {
    make: () => el("span"),
    show: (node, row) => {
      put(node, `${row.up} of ${row.whole}${row.panics ? ", panic mode" : ""}`);
      set(node, "class", `state ${row.down > 0 || row.panics ? "trouble" : row.up > 0 ? "up" : "unknown"}`);
      set(node, "title", row.panics ? "too few healthy backends, so ejected ones are used as well" : "");
    },
  };
  const share = {
    make: () => el("span", {}, bar(), " ", el("span")),
    show: (node, row) => {
      setBar(node.firstChild, row.share);
      put(node.lastChild, percent(row.share));
    },
  };
  const number = "number";
  return new Table(place, {
    caption: "Groups: backends that are up, policy, and traffic in the last second",
    empty: "No groups.",
    rows: 500,
    sort: "name",
    descending: false,
    columns: [
      { key: "name", title: "Group", cell: named },
      { key: "up", title: "Up", cell: up },
      { key: "policy", title: "Policy", hide: "rare", cell: policy },
      { key: "requests", title: "Req /s", help: "requests", kind: number, first: "descending", format: (row) => count(row.requests) },
      { key: "share", title: "Share of traffic", hide: "often", first: "descending", cell: share },
      { key: "failures", title: "Errors /s", kind: number, first: "descending", format: (row) => count(row.failures) },
      { key: "inFlight", title: "In flight", kind: number, hide: "rare", first: "descending", format: (row) => count(row.inFlight) },
      { key: "mean", title: "Mean", kind: number, hide: "rare", first: "descending", format: (row) => time(row.mean) },
    ],
  });
}

/** Creates the table of backends. `open` shows the details of a backend. */
export function backendsTable(place, open) {
  const named = {
    make: (row) => button("", () => open(row()), { class: "text", "aria-haspopup": "dialog" }),
    show: (node, row) => put(node, row.name),
  };
  const state = {
    make: () => el("span"),
    show: (node, row) => {
      put(node, row.state);
      set(node, "class", `state ${row.state}`);
    },
  };
  const reason = {
    make: () => el("span"),
    show: (node, row) => {
      put(node, isUsed(row.state) && !row.avoided ? (row.backup ? "backup" : "") : row.reason);
      set(node, "title", row.reason);
    },
  };
  const [number, first] = ["number", "descending"];
  return new Table(place, {
    caption: "Backends: health, and traffic in the last second",
    empty: "No matching backends.",
    rows: 50,
    sort: "rank",
    descending: false,
    columns: [
      { key: "name", title: "Backend", cell: named },
      { key: "group", title: "Group", hide: "rare", format: (row) => row.group },
      { key: "state", title: "State", cell: state },
      { key: "reason", title: "Reason", kind: "reason", hide: "often", cell: reason },
      { key: "since", title: "Since", kind: number, hide: "often", first, format: (row) => (row.since ? span(Date.now() - row.since) : "") },
      { key: "weight", title: "Weight", kind: number, hide: "rare", first, format: (row) => String(row.weight) },
      { key: "requests", title: "Req /s", help: "requests", kind: number, first, format: (row) => count(row.requests) },
      { key: "connects", title: "Conn /s", help: "connections opened", kind: number, hide: "often", first, format: (row) => count(row.connects) },
      { key: "inFlight", title: "In flight", kind: number, hide: "rare", first, format: (row) => count(row.inFlight) },
      { key: "failures", title: "Errors /s", help: "5xx responses, other errors and failed connection attempts", kind: number, first, format: (row) => count(row.failures) },
      { key: "mean", title: "Mean", kind: number, hide: "rare", first, format: (row) => time(row.mean) },
      { key: "p99", title: "p99", help: "over the last seconds; only for the rows shown", kind: number, hide: "rare", sort: false, format: (row) => time(row.p99) },
    ],
  });
}

/** The nodes of a cluster with the epoch of each worker. */
export class Cluster {
  constructor(place) {
    this.place = place;
    const named = {
      make: () => el("span"),
      show: (cell, row) => put(cell, row.mine ? `${row.name} (this node)` : row.name),
    };
    const standing = {
      make: () => el("span"),
      show: (cell, row) => {
        const trouble = row.standing === "dead" || row.standing === "suspect" || row.differs;
        put(cell, [row.standing, row.standing === "alive" && row.phase !== "serving" ? row.phase : "",
          row.differs ? "config mismatch" : ""].filter(Boolean).join(", "));
        set(cell, "class", `state ${trouble ? "trouble" : row.standing === "alive" ? "up" : "unknown"}`);
        set(cell, "title", row.differs ? "different configuration at the same epoch" : "");
      },
    };
    const workers = {
      make: () => el("span"),
      show: (cell, row) => {
        const [first] = row.workers;
        const same = row.workers.every((epoch) => epoch === first);
        const text = row.workers.length === 0 ? "\u2013" : same ? `${first} on all ${row.workers.length}` : row.workers.join(" ");
        put(cell, row.behind ? `${text}, ${row.late} behind` : text);
        set(cell, "class", row.behind ? "state trouble" : "");
      },
    };
    const [number, first] = ["number", "descending"];
    this.table = new Table(place, {
      caption: "Cluster nodes: status, and the epoch of each worker",
      empty: "No nodes.",
      rows: 200,
      sort: "name",
      descending: false,
      columns: [
        { key: "name", title: "Node", cell: named },
        { key: "standing", title: "Status", cell: standing },
        { key: "epoch", title: "Epoch", help: "oldest epoch in use on its workers", kind: number, first, format: (row) => (row.epoch === null ? "\u2013" : String(row.epoch)) },
        { key: "late", title: "Workers", help: "the epoch of each worker", first, cell: workers },
        { key: "connections", title: "Conns", help: "connections open", kind: number, hide: "rare", first, format: (row) => count(row.connections) },
        { key: "inFlight", title: "In flight", kind: number, hide: "often", first, format: (row) => count(row.inFlight) },
        { key: "heard", title: "Last seen", help: "time since its last message", kind: number, hide: "often", first, format: (row) => (row.heard === null ? "" : time(row.heard * 1000)) },
      ],
    });
  }

  show(members) {
    this.place.hidden = members.length === 0;
    this.table.show(members);
  }
}

/** The workers of each node. */
export class Nodes {
  constructor(place) {
    this.place = place;
    this.known = new Map();
  }

  show(nodes) {
    for (const node of nodes) {
      if (!this.known.has(node.name)) this.known.set(node.name, this.make(node));
      const { line, table } = this.known.get(node.name);
      const late = node.workers.filter((worker) => worker.epoch !== node.epoch).length;
      put(line, `${node.name}: epoch ${node.epoch}${late ? `, ${late} of ${node.workers.length} workers behind` : " on every worker"}, imbalance ` +
        `${node.imbalance === null ? "\u2013" : node.imbalance.toFixed(2)} (busiest worker over the mean), ` +
        `${node.cpu === null ? "\u2013" : node.cpu.toFixed(2)} CPUs, ${bytes(node.resident_bytes)}, ${node.open_fds} file descriptors`);
      const most = Math.max(...node.workers.map((worker) => worker.requests ?? 0));
      table.show(node.workers.map((worker) => ({ ...worker, name: String(worker.worker), most })));
    }
  }

  make(node) {
    const line = el("p", { class: "quiet" });
    const sheet = el("div", { class: "sheet" });
    this.place.append(el("div", { class: "node" }, line, sheet));
    const load = {
      make: () => bar(),
      show: (cell, row) => setBar(cell, row.most > 0 ? row.requests / row.most : 0),
    };
    const state = {
      make: () => el("span"),
      show: (cell, row) => {
        put(cell, row.state);
        set(cell, "class", `state ${row.state}`);
      },
    };
    const [number, first] = ["number", "descending"];
    const table = new Table(sheet, {
      caption: `Workers of ${node.name}`,
      empty: "No workers.",
      rows: 512,
      sort: "worker",
      descending: false,
      columns: [
        { key: "worker", title: "Worker", format: (row) => row.name },
        { key: "state", title: "State", hide: "rare", cell: state },
        { key: "epoch", title: "Epoch", kind: number, first, format: (row) => String(row.epoch) },
        { key: "requests", title: "Req /s", kind: number, first, format: (row) => count(row.requests) },
        { key: "requests", title: "Load", sort: false, hide: "rare", cell: load },
        { key: "connections", title: "Conns", help: "connections open", kind: number, first, format: (row) => count(row.connections) },
        { key: "batch", title: "Batch", help: "completions per event loop iteration", kind: number, hide: "often", first, format: (row) => count(row.batch) },
        { key: "starved", title: "Starved /s", help: "times the kernel ran out of receive buffers", kind: number, hide: "often", first, format: (row) => count(row.starved) },
      ],
    });
    return { line, table };
  }
}

/** Shard rules: each group's share of the keys and of the traffic. */
export class Shards {
  constructor(place) {
    this.place = place;
    this.drawn = "";
  }

  show(shards, groups) {
    const now = JSON.stringify(shards);
    if (now !== this.drawn) {
      this.drawn = now;
      this.parts = [];
      this.place.replaceChildren(...shards.map((rule) => this.rule(rule)));
      if (shards.length === 0) this.place.append(el("p", { class: "quiet" }, "No shard rules."));
    }
    const shares = new Map(groups.map((group) => [group.name, group.share]));
    for (const [name, cell] of this.parts) put(cell, percent(shares.get(name)));
  }

  rule(rule) {
    const rows = rule.groups.map((part) => {
      const picture = bar();
      setBar(picture, part.share);
      const traffic = el("td", { class: "number" });
      this.parts.push([part.name, traffic]);
      return el("tr", {}, el("td", {}, part.name ?? "rejected"), el("td", { class: "number" }, percent(part.share)),
        el("td", { class: "rare" }, picture), traffic);
    });
    const heads = [["Group"], ["Keys", "number"], ["", "rare"], ["Traffic", "number"]];
    const head = heads.map(([title, kind]) => el("th", { scope: "col", class: kind }, title));
    const by = { entries: "exact, by entry", integers: "exact, by range", pieces: "exact, by range", sampled: "sampled" };
    return el("div", { class: "node" },
      el("p", { class: "quiet" }, `${rule.name}: ${rule.function.replaceAll("_", " ")}, ${by[rule.method]}`),
      el("div", { class: "sheet" }, el("table", {}, el("caption", { class: "unseen" }, `Shard rule ${rule.name}`),
        el("thead", {}, el("tr", {}, ...head)), el("tbody", {}, ...rows))));
  }
}

/** Recent health events of backends. */
export class Events {
  constructor(place) {
    this.drawn = null;
    this.body = el("tbody");
    this.empty = el("p", { class: "empty" }, "No health events yet.");
    const heads = [["Time"], ["Backend"], ["Change"], ["Source", "rare"], ["Reason", "rare"]];
    this.table = el("table", {}, el("caption", { class: "unseen" }, "Recent health events"),
      el("thead", {}, el("tr", {}, ...heads.map(([head, hide]) => el("th", { scope: "col", class: hide }, head)))), this.body);
    place.append(this.table, this.empty);
  }

  /** Shows the events and returns those that are new since the last call. */
  show(events) {
    const key = (event) => `${event.at_ms} ${event.group} ${event.id} ${event.to}`;
    const now = events.map(key).join("\n");
    if (now === this.drawn) return [];
    const known = new Set(this.drawn?.split("\n"));
    const fresh = this.drawn === null ? [] : events.filter((event) => !known.has(key(event)));
    this.drawn = now;
    this.body.replaceChildren(...events.map((event) => el("tr", {},
      el("td", {}, clock(event.at_ms)), el("td", {}, `${event.group} / ${event.id}`),
      el("td", {}, el("span", { class: `state ${event.to}` }, `${event.from} \u2192 ${event.to}`)),
      el("td", { class: "rare" }, event.source), el("td", { class: "rare" }, event.reason))));
    this.table.hidden = events.length === 0;
    this.empty.hidden = events.length > 0;
    return fresh;
  }
}
