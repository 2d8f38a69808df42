// Asks how a request would be routed, without sending it.

import { remember } from "../address.js";
import { ask } from "../api.js";
import { refusal } from "../elements/change.js";
import { choice, el, line, patch } from "../elements/dom.js";
import { count, millis } from "../format.js";
import { card, heading, link, listed, marked, quiet } from "../elements/parts.js";
import { table } from "../elements/table.js";

const METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

const REJECTIONS = {
  ambiguous: "Rejected with 400: a backend could read the path differently",
  misdirected: "Rejected with 421: the host does not belong to this connection",
  no_route: "404: no site or route matches",
  rejected: "Rejected by the shard rule",
};

/**
 * Returns the body for /v1/explain. The path stays as it was typed: `URL` would resolve `..` in it.
 */
export function questionOf({ url, method, listener, client, headers, body }) {
  const [, scheme, host, path] = /^(?:(https?):\/\/)?([^/?#]*)([^#]*)/i.exec(url.trim());
  const fields = new Map();
  for (const text of headers.split("\n").filter((each) => each.trim())) {
    const [, name, value] = /^\s*([^:\s]+):(.*)$/.exec(text) ?? [];
    if (!name) throw new Error(`Write each header as Name: value, unlike \u201c${text}\u201d.`);
    fields.set(name, [...(fields.get(name) ?? []), value.trim()]);
  }
  return {
    method,
    scheme: scheme?.toLowerCase() ?? "http",
    host,
    path: path.startsWith("/") ? path : `/${path}`,
    headers: Object.fromEntries(fields),
    listener: listener || undefined,
    client: client.trim() || undefined,
    body: body || undefined,
  };
}

export class Explain {
  title = "Explain a request";

  constructor({ params }) {
    const text = (label, name, placeholder) =>
      el(
        "label",
        {},
        el("span", {}, label),
        el("textarea", { name, rows: 3, placeholder, spellcheck: "false" }),
      );
    this.params = params;
    this.form = el(
      "form",
      { id: "question", class: "card card-body stacked" },
      el(
        "div",
        { class: "bar" },
        choice("Method", "method", METHODS, params.method),
        line("URL", "url", {
          required: true,
          placeholder: "https://example.com/path",
          value: params.url,
        }),
      ),
      el(
        "div",
        { class: "bar" },
        choice("Listener", "listener", []),
        line("Client address", "client", { placeholder: "optional", value: params.client }),
      ),
      text("Headers", "headers", "X-Tenant: acme"),
      text("Body", "body", "for keys in JSON or a form"),
      el(
        "div",
        { class: "bar" },
        el("button", { class: "main", type: "submit" }, "Explain"),
        quiet("No request is sent."),
      ),
    );
    this.form.onsubmit = (event) => {
      event.preventDefault();
      this.explain();
    };
    this.epoch = quiet();
    this.answer = el(
      "div",
      { "aria-live": "polite" },
      el(
        "p",
        { class: "empty" },
        "Enter a URL to see its site, route, group and backend, and the reasons.",
      ),
    );
    this.node = el(
      "div",
      { class: "page" },
      heading(this.title),
      el(
        "div",
        { class: "pair uneven" },
        this.form,
        card("answer", "Result", this.epoch, this.answer),
      ),
    );
  }

  load() {}

  show(_, { listeners }) {
    const select = this.form.elements.listener;
    if (select.length > 0) return;
    const names = new Set(listeners.filter((each) => each.live).map((each) => each.name));
    select.append(
      el("option", { value: "" }, "by scheme and port"),
      ...[...names].map((name) => el("option", { selected: name === this.params.listener }, name)),
    );
    if (this.params.url) this.explain();
  }

  async explain() {
    const values = Object.fromEntries(new FormData(this.form));
    const { url, method, listener, client } = values;
    // Headers and bodies may contain secrets, so they stay out of the address.
    remember({ url, listener, client, method: method !== "GET" && method });
    try {
      const found = await ask("POST", "/v1/explain", questionOf(values));
      patch(this.epoch, `At epoch ${found.epoch}`);
      patch(
        this.answer,
        el("ol", { class: "card-body steps" }, stepsOf(found)),
        found.candidates && candidatesOf(found),
      );
    } catch (error) {
      patch(this.epoch);
      patch(this.answer, el("div", { class: "card-body" }, refusal(error)));
    }
  }
}

function stepsOf(found) {
  const step = (title, text, ...notes) =>
    el(
      "li",
      {},
      quiet(title),
      el(
        "div",
        {},
        el("b", {}, text),
        notes
          .flat()
          .filter(Boolean)
          .map((note) => el("p", {}, note)),
      ),
    );
  const access = [
    ...found.depends_on_client.map((by) => `${by} admits only some clients`),
    ...found.rate_limits.map((limit) => `rate limit ${limit}`),
    found.authentication && `needs ${found.authentication}`,
  ].filter(Boolean);
  const lines = (side, all) =>
    all
      .map((each) => [quiet(`${side} `), el("code", {}, each)])
      .map((each) => el("span", {}, each));
  return [
    step("Listener", found.listener),
    found.site !== null && [
      step("Site", link("site", found.site)),
      step("Route", found.route ?? "other requests"),
    ],
    access.length > 0 && step("Access", "", access),
    found.shards.map((shard) =>
      step(
        "Shard rule",
        link("shard", shard.rule),
        el(
          "span",
          {},
          shard.found === "key" ? ["key ", el("code", {}, shard.key)] : `the key is ${shard.found}`,
          shard.rejected ? ": rejected" : ` \u2192 ${shard.group ?? `rule ${shard.next}`}`,
          shard.held ? " (held: the request would wait)" : "",
        ),
      ),
    ),
    found.changes.map(({ by, request, response }) =>
      step("Rules", by, lines("request", request), lines("response", response)),
    ),
    found.group &&
      step(
        "Group",
        link("group", found.group),
        el(
          "span",
          {},
          listed([found.policy, ...found.require.map((label) => `requires ${label}`)]),
        ),
        found.panics && "in panic mode",
        found.previous && `second choice during the handover: ${found.previous.group}`,
        found.handling,
      ),
    found.group
      ? step(
          "Backend",
          found.pick
            ? link("backend", `${found.group}/${found.pick.id}`, found.pick.id)
            : marked("failing", "none"),
          found.why,
        )
      : step(
          "Response",
          resultOf(found),
          found.response?.location && `Location: ${found.response.location}`,
        ),
  ];
}

function resultOf({ outcome, response, denied_by: by }) {
  if (outcome === "local") return `${response?.status ?? "A response"} from weir itself`;
  return marked(
    "failing",
    outcome === "denied" ? `Denied by ${by}` : (REJECTIONS[outcome] ?? outcome),
  );
}

const CANDIDATES_MAX = 20;

function candidatesOf({ candidates, pick }) {
  const isPick = (row) => row.address === pick?.address && row.id === pick.id;
  const shown = candidates.toSorted((a, b) => isPick(b) - isPick(a)).slice(0, CANDIDATES_MAX);
  return [
    table(
      [
        {
          title: "Candidate",
          kind: "name",
          show: (row) => [
            row.id,
            isPick(row) && [" ", el("span", { class: "badge good" }, "chosen")],
          ],
        },
        { title: "Can be chosen", show: (row) => row.can_be_chosen },
        { title: "Weight", kind: "number rare", show: (row) => String(row.weight) },
        { title: "In flight", kind: "number", show: (row) => count(row.in_flight) },
        {
          title: "Expected latency",
          kind: "number rare",
          show: (row) => millis(row.estimate?.latency_ms),
        },
      ],
      shown,
      { empty: "The group has no backends." },
    ),
    candidates.length > shown.length &&
      el("p", { class: "empty" }, `and ${candidates.length - shown.length} more`),
  ];
}
