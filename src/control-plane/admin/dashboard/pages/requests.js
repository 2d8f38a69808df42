// The requests in progress, and the busiest clients, paths and hosts.

import { query } from "../address.js";
import { ask } from "../api.js";
import { button, byId, choice, el, line, patch, say } from "../elements/dom.js";
import { bytes, count, span, time, whole } from "../format.js";
import {
  card,
  clamped,
  filters,
  heading,
  link,
  marked,
  quiet,
  shareBar,
} from "../elements/parts.js";
import { table } from "../elements/table.js";

const ROWS = 10;
/** Age from which a request that waits is marked. */
const HANGING_MS = 5000;
const WAITING = ["head", "auth", "queue", "connect", "wait"];
const PHASES = [
  ["", "all but tunnel"],
  "head",
  "auth",
  "queue",
  "connect",
  "upload",
  "wait",
  "download",
  "tunnel",
];
const RANKINGS = { clients: "Client", paths: "Path", hosts: "Host" };

/**
 * The field of the sums and the format of each figure. A mean has no total, so its share is that of
 * the requests.
 */
const FIGURES = {
  requests: ["requests", count],
  errors: ["errors", count],
  bytes: ["bytes", bytes],
  time: ["micros", time],
  mean: ["requests", count],
};

export class Requests {
  title = "Live requests";

  constructor({ params, refresh }) {
    this.refresh = refresh;
    const search = (label, name, placeholder) =>
      line(label, name, { type: "search", placeholder, value: params[name] });
    this.closeAll = button(
      "Close matching\u2026",
      () => {
        const conditions = this.filters.values();
        this.confirm(
          `Close all connections with ${Object.entries(conditions)
            .map((pair) => pair.join(" "))
            .join(", ")}?`,
          conditions,
        );
      },
      { "aria-haspopup": "dialog", disabled: true },
    );
    this.filters = filters(
      "Requests",
      refresh,
      search("Client", "client", "IP or CIDR"),
      search("Listener", "listener", "name"),
      search("Backend", "backend", "group/id"),
      search("Path", "path", "/prefix"),
      choice("Phase", "phase", PHASES, params.phase),
      this.closeAll,
    );
    this.ranking = filters(
      "Ranking",
      refresh,
      choice(
        "By",
        "by",
        ["requests", "errors", "bytes", ["time", "total time"], ["mean", "mean time"]],
        params.by,
      ),
      choice("Minutes", "minutes", ["1", "5"], params.minutes),
    );
    this.counts = quiet();
    this.closed = el("b");
    this.scope = quiet();
    this.requests = el("div", { class: "steady" });
    this.lists = Object.fromEntries(
      Object.keys(RANKINGS).map((name) => [name, el("div", { id: `top-${name}`, class: "card" })]),
    );
    this.node = el(
      "div",
      { class: "page" },
      heading(this.title),
      card(
        "requests",
        "In progress",
        [this.counts, this.closed],
        el("div", { class: "card-body" }, this.filters.node),
        this.requests,
      ),
      el(
        "div",
        { class: "heading" },
        el("div", { class: "trail" }, el("h2", {}, "Busiest"), this.scope),
        this.ranking.node,
      ),
      el("div", { class: "pair" }, Object.values(this.lists)),
    );
  }

  load() {
    const conditions = this.filters.values();
    this.closeAll.disabled = Object.keys(conditions).length === 0;
    // Half an address is rejected while it is being typed.
    const rejected = (error) =>
      error.status === 400 ? { items: [], phases: {}, error } : Promise.reject(error);
    return Promise.all([
      ask("GET", `/v1/requests?${query({ ...conditions, limit: ROWS })}`).catch(rejected),
      ask("GET", `/v1/traffic/busiest?${query({ ...this.ranking.values(), limit: ROWS })}`),
    ]);
  }

  show([requests, top], { attention }) {
    const phases = Object.entries(requests.phases);
    const all = phases.reduce((sum, [, each]) => sum + each, 0);
    patch(
      this.counts,
      requests.error?.message ??
        (all > 0 &&
          `${whole(all)} in progress: ` +
            `${phases.map(([name, each]) => `${whole(each)} ${name}`).join(", ")}`),
    );
    patch(
      this.requests,
      table(this.requestColumns(), requests.items, {
        empty: "No matching request is in progress.",
        key: (row) => row.id,
      }),
    );
    patch(
      this.scope,
      `${whole(top.total.requests)} requests ended on this node in the last ${top.seconds} s`,
    );
    const troubled = attention
      .filter(({ subject }) => subject?.type === "client")
      .map(({ subject }) => subject.name);
    for (const [list, place] of Object.entries(this.lists)) {
      patch(
        place,
        table(this.rankingColumns(list, top, troubled), top[list], {
          empty: `No ${list} yet.`,
          key: (row) => `=${row.name}`,
        }),
      );
    }
  }

  requestColumns() {
    const age = (row) => {
      const text =
        row.age_ms < 1000
          ? `${row.age_ms} ms`
          : row.age_ms < 600_000
            ? time(1000 * row.age_ms)
            : span(row.age_ms);
      return row.age_ms >= HANGING_MS && WAITING.includes(row.phase)
        ? marked("failing", text)
        : text;
    };
    const place = ({ group, backend }) =>
      group !== null &&
      (backend === null ? link("group", group) : link("backend", `${group}/${backend}`));
    return [
      { title: "Age", kind: "number", show: age },
      {
        title: "Phase",
        help: "what the request waits for; wait is for the response of the backend",
        kind: "unbroken",
        show: (row) => row.phase,
      },
      {
        title: "Request",
        kind: "wide",
        show: (row) => clamped(`${row.method} ${row.host}${row.target}`),
      },
      { title: "Backend", kind: "rare unbroken", show: place },
      { title: "Client", kind: "rare unbroken", show: (row) => row.client },
      { title: "Listener", kind: "often unbroken", show: (row) => row.listener },
      { title: "Retries", kind: "number often", show: (row) => String(row.retries) },
      this.closeColumn((row) => [`Close the connection of ${row.client}?`, { id: row.id }]),
    ];
  }

  rankingColumns(list, top, troubled) {
    const [field, format] = FIGURES[top.by];
    const named = ({ name, uncounted_max: uncounted }) => [
      list === "clients" && troubled.includes(name)
        ? marked("degraded", name)
        : clamped(name || "\u2013"),
      uncounted[field] > 0 &&
        el("small", { class: "quiet" }, ` up to ${format(uncounted[field])} more`),
    ];
    const close = ({ name }) => [`Close all connections of ${name}?`, { client: name }];
    return [
      { title: RANKINGS[list], kind: "wide", show: named },
      {
        title: "Share",
        kind: "rare",
        show: (row) => shareBar(row.counted[field] / top.total[field]),
      },
      top.by === "bytes"
        ? { title: "Bytes", kind: "number", show: (row) => bytes(row.counted.bytes) }
        : { title: "Requests", kind: "number", show: (row) => count(row.counted.requests) },
      {
        title: "Errors",
        help: "4xx, 5xx and aborted requests",
        kind: "number",
        show: (row) => count(row.counted.errors),
      },
      {
        title: "Duration",
        help: "mean time of the whole request, with its wait in the queue",
        kind: "number rare",
        show: (row) => time(row.counted.micros / row.counted.requests),
      },
      ...(list === "clients" ? [this.closeColumn(close)] : []),
    ];
  }

  /** Returns a column of buttons; `question(row)` returns what to ask, and the conditions. */
  closeColumn(question) {
    const show = (row) =>
      button("Close\u2026", () => this.confirm(...question(row)), {
        class: "text",
        "aria-haspopup": "dialog",
        "aria-label": `Close\u2026 ${row.name ?? row.client}`,
      });
    return { title: el("span", { class: "unseen" }, "Action"), kind: "number", show };
  }

  /**
   * Asks before connections are closed. The conditions are kept, because the rows change meanwhile.
   */
  confirm(question, conditions) {
    const dialog = byId("closing");
    patch(byId("closing-title"), question);
    dialog.returnValue = "";
    dialog.onclose = async () => {
      if (dialog.returnValue !== "close") return;
      const text = await ask("POST", "/v1/connections/close", conditions).then(
        ({ closed }) => `Closed ${closed} ${closed === 1 ? "connection" : "connections"}.`,
        (error) => `Nothing was closed: ${error.message}`,
      );
      patch(this.closed, text);
      say(text);
      this.refresh();
    };
    dialog.showModal();
  }
}
