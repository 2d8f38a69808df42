// The list of sites, and one site with its routes.

import { address } from "../address.js";
import { ask, one, together, traffic } from "../api.js";
import { choice, el, line, patch } from "../elements/dom.js";
import { count, percent, whole } from "../format.js";
import { TrafficMap } from "../charts/map.js";
import {
  card,
  clamped,
  facts,
  failedShare,
  failures,
  filters,
  heading,
  link,
  listed,
  marked,
  quiet,
  scopeOf,
} from "../elements/parts.js";
import { PagedTable } from "../elements/table.js";

function targetsOf(row) {
  const target = ({ kind, name }) =>
    kind === "local"
      ? quiet("weir itself")
      : [kind === "shard" && quiet("shard "), link(kind, name)];
  return row.routes_to.length > 0 ? listed(row.routes_to.map(target)) : quiet("nowhere: 404");
}

const hostsOf = (row) => row.hosts.join(", ") || "all other hosts";

const RATES = [
  {
    title: "Req/s",
    help: "requests per second",
    kind: "number",
    sort: "requests",
    show: (row) => count(row.requests),
  },
  { title: "Unserved", kind: "number", sort: "failures", show: failures },
];

const SITES = [
  { title: "Site", kind: "name", sort: "name", show: (row) => link("site", row.name) },
  {
    title: "Health",
    sort: "health",
    show: (row) => marked(row.health, row.health === "good" ? "ok" : row.health),
  },
  { title: "Hosts", kind: "rare", show: (row) => clamped(hostsOf(row)) },
  { title: "Listeners", kind: "often", show: (row) => row.listeners.join(", ") },
  { title: "Routes to", kind: "rare", show: targetsOf },
  ...RATES,
];

/**
 * Returns a warning if the rates of sites are too low, because some requests have no known site.
 */
function gapOf({ boxes }) {
  const gap = boxes.find((box) => box.kind === "unattributed");
  return (
    gap &&
    el(
      "p",
      { class: "notice mild" },
      `${count(gap.requests)} requests per second are missing from these rates, because a ` +
        "backend counts the requests of only 65 routes separately. ",
      el("a", { href: address(["requests"]) }, "The busiest hosts"),
      " include them.",
    )
  );
}

export class Sites {
  title = "Sites and routes";

  constructor({ params, refresh }) {
    this.filters = filters(
      "Sites",
      refresh,
      line("Find", "find", { type: "search", placeholder: "name or host", value: params.find }),
      choice(
        "Health",
        "health",
        [
          ["", "any"],
          ["trouble", "in trouble"],
        ],
        params.health,
      ),
    );
    this.table = new PagedTable("sites", SITES, { rows: 25, empty: "No matching sites." }, refresh);
    this.scope = quiet();
    this.gap = el("div", { class: "optional" });
    this.node = el(
      "div",
      { class: "page" },
      heading(this.title, [], this.filters.node),
      this.gap,
      card("sites", "Sites", this.scope, this.table.node),
    );
  }

  load() {
    return together(traffic, () => this.table.load(this.filters.values()));
  }

  show([now, sites]) {
    patch(this.scope, `${whole(sites.found)} found. ${scopeOf(now)}`);
    patch(this.gap, gapOf(now.map));
    this.table.show(sites);
  }
}

const CONDITIONS = [
  "host",
  "sni",
  "method",
  "path",
  "path_prefix",
  "path_regex",
  "target",
  "query",
  "header",
  "client_address",
  "client_certificate",
  "not",
];

/** Returns the conditions of a route as they were written. */
function conditionsOf(route = {}) {
  const text = (value) => (typeof value === "string" ? value : JSON.stringify(value));
  const written = CONDITIONS.filter((key) => key in route);
  return listed(
    written.map((key) => [
      quiet(`${key} `),
      el("code", {}, [route[key]].flat().map(text).join(" ")),
    ]),
  );
}

export class Site {
  constructor({ parts: [, name], refresh }) {
    this.title = name;
    this.routes = [];
    this.table = new PagedTable(
      "routes",
      [
        {
          title: "Route",
          kind: "name",
          sort: "name",
          show: (row) => marked(row.health, row.name || "other requests"),
        },
        {
          title: "Conditions",
          kind: "rare",
          show: (row) =>
            row.position === null
              ? quiet("no other route matches")
              : conditionsOf(this.routes[row.position]),
        },
        { title: "Routes to", show: targetsOf },
        ...RATES,
      ],
      { rows: 50, empty: "No routes." },
      refresh,
    );
    this.table.order.sort = "name";
    this.facts = el("div", { id: "facts", class: "card card-body" });
    this.explain = el("a", { class: "button" }, "Explain a URL");
    this.map = new TrafficMap();
    this.node = el(
      "div",
      { class: "page" },
      heading(name, [["Sites", address(["sites"])]], this.explain),
      this.facts,
      this.map.node,
      card("routes", "Routes", quiet("The first that matches gets the request"), this.table.node),
    );
  }

  async load({ epoch }) {
    const name = this.title;
    if (this.epoch !== epoch.published) {
      // A site on trial is not part of the configuration yet.
      const written = await ask("GET", `/v1/sites/${encodeURIComponent(name)}`).catch(() => null);
      this.routes = written?.value.route ?? [];
      this.epoch = epoch.published;
    }
    return together(
      () => traffic({ site: name }),
      () => one("sites", name),
      () => this.table.load({ of: name }),
    );
  }

  show([
    now,
    {
      rows: [site],
    },
    routes,
  ]) {
    patch(
      this.facts,
      facts([
        ["Hosts", hostsOf(site)],
        ["Listeners", listed(site.listeners.map((name) => link("listener", name)))],
        [
          "Requests",
          marked(
            site.health,
            `${count(site.requests)} per second`,
            site.failures > 0 && `, ${percent(failedShare(site))} unserved`,
          ),
        ],
      ]),
    );
    const host = site.hosts[0]?.replace("*", "www") ?? "example.com";
    const listener = now.listeners
      .filter((each) => site.listeners.includes(each.name))
      .sort((a, b) => b.protocol.length - a.protocol.length)[0];
    this.explain.href = address(["explain"], {
      url: `${listener?.protocol ?? "http"}://${host}/`,
      listener: listener?.name,
    });
    this.map.show(now.map, scopeOf(now));
    this.table.show(routes);
  }
}
