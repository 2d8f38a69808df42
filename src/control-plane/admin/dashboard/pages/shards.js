// Shard rules: how their keys and their load are spread, and the heaviest keys. Nodes count keys
// only while somebody asks, so only the rule on the screen costs anything.

import { addressOf, query } from "../address.js";
import { ask, Refused } from "../api.js";
import { choice, el, patch } from "../elements/dom.js";
import { count, percent, time, whole } from "../format.js";
import { card, clamped, filters, heading, link, quiet, shareBar } from "../elements/parts.js";
import { table } from "../elements/table.js";

const GROUPS_MAX = 50;
const KEYS_MAX = 20;
const KEYS_OF_GROUP = 8;

const FIGURES = [
  ["time", "backend time"],
  ["requests", "requests"],
  ["connections", "open connections"],
];

const GROUPS = [
  {
    title: "Group",
    kind: "name",
    show: (row) => (row.name === null ? quiet("rejected") : link("group", row.name)),
  },
  {
    title: "Share of keys",
    show: (row) => (row.keys === undefined ? quiet("\u2013") : shareBar(row.keys)),
  },
  { title: "Share of load", show: (row) => shareBar(row.load) },
];

const KEYS = [
  { title: "Key", kind: "name", show: (row) => clamped(row.key) },
  {
    title: "Group",
    kind: "name",
    show: (row) => [
      link("group", row.group),
      row.placed && [" ", el("span", { class: "badge notable" }, row.placed)],
    ],
  },
  { title: "Share of load", show: (row) => shareBar(row.share) },
  { title: "Of its group", kind: "number often", show: (row) => percent(row.ofGroup) },
  { title: "Backend time", kind: "number rare", show: (row) => time(row.micros) },
  { title: "Requests", kind: "number rare", show: (row) => count(row.requests) },
  {
    title: "Open",
    help: "requests, tunnels and TCP connections",
    kind: "number often",
    show: (row) => count(row.connections),
  },
];

export class Shards {
  title = "Shards";

  constructor({ parts: [, name], params, refresh }) {
    this.name = name;
    this.filters = filters("Shard keys", refresh, choice("Load is", "by", FIGURES, params.by));
    this.rules = el("nav", { class: "segments", "aria-label": "Shard rules" });
    this.warnings = el("div", { class: "page optional" });
    this.method = quiet();
    this.scope = quiet("Counting\u2026");
    this.groups = el("div");
    this.keys = el("div");
    this.cards = el(
      "div",
      { class: "pair uneven" },
      card("spread", "Groups", this.method, this.groups),
      card("keys", "Heaviest keys", this.scope, this.keys),
    );
    this.none = el(
      "p",
      { class: "card empty", hidden: true },
      "There are no shard rules. A ",
      el("code", {}, "[[shard]]"),
      " section routes requests to groups by a key, such as a header with the tenant.",
    );
    this.node = el(
      "div",
      { class: "page" },
      heading(this.title, [], this.filters.node),
      this.rules,
      this.warnings,
      this.cards,
      this.none,
    );
  }

  async load({ attention, shards }) {
    const rule =
      this.name === undefined ? shards[0] : shards.find((each) => each.name === this.name);
    if (!rule && this.name !== undefined)
      throw new Refused(404, { detail: `there is no shard rule ${this.name}` });
    this.none.hidden = Boolean(rule);
    this.cards.hidden = this.filters.node.hidden = !rule;
    patch(
      this.rules,
      shards.map((each) =>
        el(
          "a",
          { href: addressOf("shard", each.name), "aria-current": each === rule && "true" },
          each.name,
        ),
      ),
    );
    if (!rule) return null;
    // The first response takes a while, because the nodes begin to count.
    if (!this.groups.firstChild) this.showGroups(rule, []);
    const holds = attention.filter(
      ({ kind, subject }) => kind === "key_held" && subject?.name === rule.name,
    );
    return [
      rule,
      holds.map((hold) => hold.text),
      await ask(
        "GET",
        `/v1/shards/${encodeURIComponent(rule.name)}/top?` +
          query({ ...this.filters.values(), limit: KEYS_OF_GROUP }),
      ),
    ];
  }

  show(loaded) {
    if (!loaded) return;
    const [rule, holds, { groups, scope, attention }] = loaded;
    this.showGroups(rule, groups);
    const keys = groups.flatMap((group) =>
      group.keys.map(({ key, load, placed, placed_in: to }) => ({
        ...load,
        key,
        placed: placed && `${placed} ${to === group.name ? "here" : `to ${to}`}`,
        group: group.name,
        ofGroup: load.share / group.load.share,
      })),
    );
    patch(
      this.keys,
      table(KEYS, keys.sort((a, b) => b.share - a.share).slice(0, KEYS_MAX), {
        empty: "No requests have been counted.",
      }),
    );
    const missing = scope.missing.length > 0 ? `; no report from ${scope.missing.join(", ")}` : "";
    patch(
      this.scope,
      `${scope.nodes === 1 ? "This node" : `${scope.nodes} nodes`}, ` +
        `last ${scope.seconds} s${missing}`,
    );
    patch(
      this.warnings,
      [...holds, ...attention].map((text) => el("p", { class: "notice mild" }, text)),
    );
  }

  showGroups(rule, loads) {
    const rows = new Map(
      rule.groups.map(({ name, share }) => [
        name,
        { name, keys: share, load: loads.length > 0 && name !== null ? 0 : null },
      ]),
    );
    for (const { name, load } of loads)
      rows.set(name, { name, ...rows.get(name), load: load.share });
    const all = [...rows.values()];
    if (all.length > GROUPS_MAX) all.sort((a, b) => b.load - a.load);
    patch(
      this.method,
      `${rule.function.replaceAll("_", " ")}` +
        (rule.method === "sampled" ? "; shares of keys are sampled" : ""),
    );
    patch(
      this.groups,
      table(GROUPS, all.slice(0, GROUPS_MAX), { empty: "No groups." }),
      all.length > GROUPS_MAX &&
        el("p", { class: "empty" }, `and ${whole(all.length - GROUPS_MAX)} more with less load`),
    );
  }
}
