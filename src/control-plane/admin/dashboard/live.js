// What happens right now: the requests in progress, and the busiest clients, paths, hosts and backends.

import { ask } from "./api.js";
import { bar, button, byId, el, put, say, set, setBar } from "./dom.js";
import { bytes, count, percent, span, time } from "./format.js";
import { Table } from "./table.js";

const ROWS = 10;
/** Age from which a request that waits is marked. */
const HANGING_MS = 5000;
const WAITING = ["head", "auth", "queue", "connect", "wait"];
const [number, first] = ["number", "descending"];

/** The field of the sums and the format of each figure. A mean has no total, so its share is that of the requests. */
const FIGURES = {
  requests: ["requests", count],
  errors: ["errors", count],
  bytes: ["bytes", bytes],
  time: ["micros", time],
  mean: ["requests", count],
};

export class Live {
  /** `changed` is called when the sentences in `attention` may have changed. */
  constructor(changed) {
    this.changed = changed;
    this.attention = [];
    this.isFetching = false;
    const close = (question, conditions) => this.confirm(question, conditions);
    this.requests = requestsTable(byId("requests"), close);
    this.rankings = {
      clients: rankingTable(byId("top-clients"), "Client", (row) => close(`Close all connections of ${row.name}?`, { client: row.name })),
      paths: rankingTable(byId("top-paths"), "Path"),
      hosts: rankingTable(byId("top-hosts"), "Host"),
      backends: rankingTable(byId("top-backends"), "Backend", (row) => close(`Close all connections that ${row.name} serves?`, { backend: row.name })),
    };
    for (const form of [byId("request-filter"), byId("top-filter")]) {
      form.addEventListener("submit", (event) => event.preventDefault());
      form.addEventListener("change", () => this.refresh());
    }
    byId("close-matching").addEventListener("click", () => {
      const conditions = this.conditions();
      const text = Object.entries(conditions).map((pair) => pair.join(" ")).join(", ");
      close(`Close all connections with ${text}?`, conditions);
    });
    byId("closing").addEventListener("close", () => this.close());
  }

  /** Returns the filters that are set, with the listener that is chosen for the whole page. */
  conditions() {
    const all = [...new FormData(byId("request-filter")), ["listener", byId("listener").value]];
    return Object.fromEntries(all.map(([name, value]) => [name, value.trim()]).filter(([, value]) => value));
  }

  /** Fetches and shows both lists, unless that is in progress. */
  async refresh() {
    if (this.isFetching) return;
    this.isFetching = true;
    const conditions = this.conditions();
    byId("close-matching").disabled = Object.keys(conditions).length === 0;
    const [requests, top] = await Promise.allSettled([
      ask("GET", `/v1/requests?${new URLSearchParams({ ...conditions, limit: ROWS })}`),
      ask("GET", `/v1/top?${new URLSearchParams([...new FormData(byId("top-filter")), ["limit", ROWS]])}`),
    ]);
    this.isFetching = false;
    this.showRequests(requests.value, requests.reason);
    if (top.value) this.showTop(top.value);
    this.attention = [...(requests.value?.attention ?? []), ...(top.value?.attention ?? [])];
    this.changed();
  }

  showRequests(list, error) {
    this.requests.show((list?.items ?? []).map((each) => ({
      ...each,
      name: each.id,
      place: each.group === null ? "" : `${each.group}/${each.backend ?? "\u2013"}`,
      url: `${each.method} ${each.host}${each.target}`,
    })));
    const phases = Object.entries(list?.phases ?? {});
    const all = phases.reduce((sum, [, each]) => sum + each, 0);
    const counts = all === 0 ? "" : `${all} in progress: ${phases.map(([name, each]) => `${each} ${name}`).join(", ")}`;
    put(byId("requests-count"), error ? error.message : counts);
  }

  showTop(top) {
    const [field, format] = FIGURES[top.by];
    for (const [list, table] of Object.entries(this.rankings)) {
      table.show(top[list].map(({ name, counted, uncounted_max: uncounted }, rank) => ({
        ...counted,
        name,
        rank,
        mean: counted.micros / counted.requests,
        share: counted[field] / top.total[field],
        uncounted: uncounted[field] > 0 ? `\u2264 ${format(uncounted[field])}` : "0",
        isTrouble: top.attention.some((text) => text.startsWith(`client ${name} `)),
      })));
    }
    put(byId("top-scope"), `${count(top.total.requests)} requests ended on this node in the last ${top.seconds} s`);
  }

  /** Asks before connections are closed. The conditions are kept, because the rows change meanwhile. */
  confirm(question, conditions) {
    this.closing = conditions;
    put(byId("closing-title"), question);
    byId("closing").returnValue = "";
    byId("closing").showModal();
  }

  async close() {
    if (byId("closing").returnValue !== "close") return;
    const text = await ask("POST", "/v1/connections/close", this.closing).then(
      ({ closed }) => `Closed ${closed} ${closed === 1 ? "connection" : "connections"}.`,
      (error) => `Nothing was closed: ${error.message}`);
    put(byId("closed"), text);
    say(text);
    this.refresh();
  }
}

/** Returns a column with a button that closes the connections of its row. */
function closeColumn(close) {
  const cell = {
    make: (row) => button("Close\u2026", () => close(row()), { class: "text", "aria-haspopup": "dialog" }),
    show: (node, row) => set(node, "aria-label", `Close\u2026 ${row.name}`),
  };
  return { key: "close", title: "Action", sort: false, kind: number, cell };
}

/** Returns a cell whose text is marked if `isTrouble` holds for its row. */
const marked = (text, isTrouble) => ({
  make: () => el("span"),
  show: (node, row) => {
    put(node, text(row));
    set(node, "class", isTrouble(row) ? "state trouble" : "");
  },
});

function requestsTable(place, close) {
  const age = (row) => (row.age_ms < 600_000 ? time(1000 * row.age_ms) : span(row.age_ms));
  return new Table(place, {
    caption: "The oldest requests in progress",
    empty: "No matching request is in progress.",
    rows: ROWS,
    sort: "age_ms",
    descending: true,
    columns: [
      { key: "age_ms", title: "Age", kind: number, first, cell: marked(age, (row) => row.age_ms >= HANGING_MS && WAITING.includes(row.phase)) },
      { key: "phase", title: "Phase", help: "what the request waits for; wait is for the response of the backend", format: (row) => row.phase },
      { key: "place", title: "Backend", format: (row) => row.place },
      { key: "url", title: "Request", kind: "reason", format: (row) => row.url },
      { key: "client", title: "Client", hide: "rare", format: (row) => row.client },
      { key: "listener", title: "Listener", hide: "often", format: (row) => row.listener },
      { key: "retries", title: "Retries", kind: number, hide: "often", first, format: (row) => String(row.retries) },
      closeColumn((row) => close(`Close the connection of ${row.client}?`, { id: row.id })),
    ],
  });
}

function rankingTable(place, title, close) {
  const share = {
    make: () => el("span", {}, bar(), " ", el("span")),
    show: (node, row) => {
      setBar(node.firstChild, row.share);
      put(node.lastChild, percent(row.share));
    },
  };
  const columns = [
    { key: "name", title, kind: "reason", cell: marked((row) => row.name || "\u2013", (row) => row.isTrouble) },
    { key: "share", title: "Share", kind: "unbroken", hide: "rare", cell: share },
    { key: "requests", title: "Requests", kind: number, format: (row) => count(row.requests) },
    { key: "errors", title: "Errors", help: "4xx, 5xx and aborted requests", kind: number, format: (row) => count(row.errors) },
    { key: "bytes", title: "Bytes", kind: number, hide: "often", format: (row) => bytes(row.bytes) },
    { key: "mean", title: "Mean", kind: number, format: (row) => time(row.mean) },
    { key: "uncounted", title: "Uncounted", help: "the true figure is at most this much higher", kind: number, hide: "often", format: (row) => row.uncounted },
    ...(close ? [closeColumn(close)] : []),
  ];
  return new Table(place, {
    caption: `The busiest of the last minutes, by ${title.toLowerCase()}`,
    empty: "No requests.",
    rows: ROWS,
    sort: "rank",
    descending: false,
    // The node ranks them, because it has more rows than are shown.
    columns: columns.map((column) => ({ ...column, sort: false })),
  });
}
