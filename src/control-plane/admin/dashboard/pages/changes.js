// The change on trial or the result of the last one, recent changes, and changes of health.

import { ask, endTrial } from "../api.js";
import { TRANSITIONS } from "./backend.js";
import { button, el, patch, say } from "../elements/dom.js";
import { clock, count, percent, span, time, whole } from "../format.js";
import { bar, card, facts, heading, link, marked, quiet } from "../elements/parts.js";
import { table } from "../elements/table.js";

/** The title and the health of each state of a trial. */
const STATES = {
  running: ["Running", "notable"],
  stopped: ["Stopped on this node", "failing"],
  accepted: ["Accepted", "good"],
  reverted: ["Reverted", "degraded"],
  unsure_kept: ["Kept without a result", "good"],
  unsure_reverted: ["Reverted without a result", "degraded"],
};

const SIDES = [
  { title: "On this node", kind: "name", show: (row) => row.subject },
  { title: "Clients", kind: "unbroken", show: (row) => row.side },
  { title: "Number", kind: "number rare", show: (row) => count(row.clients) },
  { title: "Requests", kind: "number rare", show: (row) => count(row.requests) },
  {
    title: "Errors",
    kind: "number",
    show: (row) => el("span", { class: row.errors > 0 && "bad" }, percent(row.errors)),
  },
  { title: "Rejected", kind: "number rare", show: (row) => percent(row.rejections) },
  { title: "Unanswered", kind: "number rare", show: (row) => percent(row.unanswered) },
  {
    title: "Latency",
    kind: "number",
    show: (row) => time(row.requests ? row.latency_micros : null),
  },
];

function changeOf({ objects, left_out: more, trial, onTrial }) {
  return [
    trial && el("div", {}, el("span", { class: "badge notable" }, `trial ${trial}`), " ", onTrial),
    objects.map(({ change, path, keys }) =>
      el(
        "div",
        {},
        quiet(`${change} `),
        path,
        keys.length > 0 && [quiet(": "), el("code", {}, keys.join(", "))],
      ),
    ),
    more > 0 && el("div", {}, quiet(`and ${whole(more)} more`)),
  ];
}

const CHANGES = [
  { title: "Time", kind: "unbroken", show: (row) => clock(row.at_ms) },
  { title: "Epoch", kind: "number", show: (row) => String(row.epoch) },
  { title: "Change", kind: "wide", show: changeOf },
];

const EVENTS = TRANSITIONS.toSpliced(1, 0, {
  title: "Backend",
  kind: "name",
  show: (row) => link("backend", `${row.group}/${row.id}`),
});

export class Changes {
  title = "Changes and trials";

  constructor({ refresh }) {
    this.refresh = refresh;
    this.epoch = el("p", { id: "epoch" });
    this.state = el("span");
    this.actions = el("div", { class: "bar last" });
    this.refused = el("p", { class: "notice", role: "alert", hidden: true });
    this.trial = el("div");
    this.changes = el("div");
    this.events = el("div");
    this.node = el(
      "div",
      { class: "page" },
      heading(this.title, [], this.epoch),
      this.refused,
      card("trial", "Trial", [this.state, this.actions], this.trial),
      el(
        "div",
        { class: "pair" },
        card("changes", "Recent changes", quiet("Since this process started"), this.changes),
        card("events", "Health events", null, this.events),
      ),
    );
  }

  load() {
    return ask("GET", "/v1/changes");
  }

  show({ items }, { at_ms: now, epoch, events, node, trial }) {
    const late = epoch.stragglers.length;
    patch(
      this.epoch,
      marked(
        late > 0 ? "degraded" : "good",
        `Epoch ${epoch.published} ` +
          (late > 0 ? `is not yet on ${late} of the workers` : "is on every worker"),
      ),
      node.reloads_rejected > 0 && quiet(` \u00b7 rejected reloads: ${node.reloads_rejected}`),
    );
    this.showTrial(trial, now);
    const changes = items.map((item) => ({
      ...item,
      onTrial: item.at_ms >= trial?.since_ms && trial.changes.join(", "),
    }));
    patch(this.changes, table(CHANGES, changes, { empty: "The configuration has not changed." }));
    patch(this.events, table(EVENTS, events, { empty: "No backend has changed its status." }));
  }

  showTrial(trial, now) {
    const isRunning = trial?.state === "running";
    patch(
      this.actions,
      isRunning && [
        button("Accept now", () => this.end("accept")),
        button("Revert now", () => this.end("revert"), { class: "main" }),
      ],
    );
    if (!trial) {
      patch(this.state);
      patch(
        this.trial,
        el(
          "p",
          { class: "empty" },
          "No change has been on trial. Choose \u201cTry\u201d below a plan, or add ",
          el("code", {}, "--trial 5m"),
          " to a command: a share of the clients gets the change, and weir reverts it if " +
            "they see more errors or higher latency.",
        ),
      );
      return;
    }
    const [title, health] = STATES[trial.state];
    patch(
      this.state,
      el(
        "span",
        { class: `badge ${health}` },
        title,
        trial.ended_by !== null && ` at ${clock(trial.until_ms)}`,
      ),
    );
    const sides = trial.comparisons.flatMap((each) => [
      { ...each.on_trial, subject: each.subject, side: "on trial" },
      {
        ...each.others,
        subject: quiet(!each.enough_traffic && "too little traffic so far"),
        side: "others",
      },
    ]);
    patch(
      this.trial,
      el(
        "div",
        { class: "card-body" },
        facts([
          ["Change", trial.changes.join(", ")],
          ["Clients", `${trial.share} %, from ${clock(trial.since_ms)} on`],
          [
            "Time left",
            isRunning &&
              el(
                "span",
                { class: "with-bar" },
                bar((now - trial.since_ms) / (trial.until_ms - trial.since_ms)),
                span(trial.until_ms - now),
              ),
          ],
          ["Reason", trial.reason],
          ["Example", trial.example && el("code", {}, trial.example)],
        ]),
      ),
      sides.length > 0 && table(SIDES, sides),
    );
  }

  async end(verb) {
    const error = await endTrial(verb).then(
      () => null,
      (refusal) => refusal,
    );
    this.refused.hidden = !error;
    patch(this.refused, error?.message);
    if (!error) say(`The trial is ${verb}ed.`);
    this.refresh();
  }
}
