// The change on trial or the result of the last one, recent changes, and changes of health.

import { ask, endTrial } from "../api.js";
import { TRANSITIONS } from "./backend.js";
import { difference, undo } from "../elements/change.js";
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

/** Number of changes that are shown at first. */
const CHANGES_SHOWN = 20;

const badge = (text) => [el("span", { class: "badge notable" }, text), " "];

function changeOf(row) {
  return [
    canUndo(row) &&
      button("Undo\u2026", () => undo(row), {
        class: "undo",
        "aria-label": `Undo epoch ${row.id}`,
      }),
    row.trial && badge(`trial ${row.objects.length > 0 ? row.trial : "reverted"}`),
    row.undoes && badge(`undoes ${row.undoes}`),
    row.undone_by && badge(`undone by ${row.undone_by}`),
    row.objects.map(difference),
    row.left_out > 0 && el("div", {}, quiet(`and ${whole(row.left_out)} more`)),
    row.unrecorded > 0 && el("div", {}, quiet(`Earlier epochs with no record: ${row.unrecorded}`)),
  ];
}

function timeOf({ at_ms: at }) {
  const day = new Date(at).toDateString();
  return [clock(at), day !== new Date().toDateString() && el("div", {}, quiet(day.slice(4)))];
}

const canUndo = (row) => row.objects.length > 0 && row.trial !== "started" && !row.undone_by;

const CHANGES = [
  { title: "Time", kind: "unbroken", show: timeOf },
  { title: "Epoch", kind: "number rare", show: (row) => row.id },
  { title: "Author", kind: "name", show: (row) => [row.author, el("div", {}, quiet(row.node))] },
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
    this.limit = CHANGES_SHOWN;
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
      card("changes", "History", null, this.changes),
      card("events", "Health events", null, this.events),
    );
  }

  load() {
    return ask("GET", `/v1/changes?limit=${this.limit}`);
  }

  show({ items, unrecorded }, { at_ms: now, epoch, events, node, trial }) {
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
    const more = () => {
      this.limit *= 4;
      this.refresh();
    };
    patch(
      this.changes,
      unrecorded > 0 && el("p", { class: "empty" }, `Later epochs with no record: ${unrecorded}`),
      table(CHANGES, items, { empty: "No change is recorded.", key: (row) => row.id }),
      items.length === this.limit && el("p", { class: "empty" }, button("Show more", more)),
    );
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
