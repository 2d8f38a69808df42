// The change on trial: how its clients fare while it runs, and afterwards its result.

import { endTrial } from "./api.js";
import { byId, el, put, say, set } from "./dom.js";
import { clock, count, percent, span, time } from "./format.js";

/** Time for which the result of a trial stays on the page. */
const RESULT_MS = 3_600_000;

const TITLES = {
  running: "Change on trial",
  stopped: "Trial stopped on this node",
  accepted: "Trial accepted",
  reverted: "Trial reverted",
  unsure_kept: "Trial kept without a result",
  unsure_reverted: "Trial reverted without a result",
};

/** The start and the state of the trial that is shown. */
let shown = null;

/** Returns whether a group is the version on trial of another one, and so cannot be changed by itself. */
export const isOnTrial = (name) => name.endsWith("@trial");

/** Shows the trial in a status, if there is one; `now` is the time of the node. */
export function showTrial(trial, now) {
  const isRunning = trial?.state === "running";
  byId("trial").hidden = !trial || (trial.ended_by !== null && now - trial.until_ms > RESULT_MS);
  if (!trial) return;
  const left = isRunning ? `: ${trial.share} % of the clients, ${span(trial.until_ms - now)} left` : "";
  const at = trial.ended_by === null ? "" : ` at ${clock(trial.until_ms)}`;
  put(byId("trial-title"), `${TITLES[trial.state]}${left}${at}`);
  byId("trial-accept").hidden = byId("trial-revert").hidden = !isRunning;
  byId("trial-figures").hidden = trial.comparisons.length === 0;
  byId("trial-figures").replaceChildren(figures(trial.comparisons));
  const key = `${trial.since_ms} ${trial.state}`;
  if (key === shown) return;
  if (shown !== null && trial.reason) say(`${TITLES[trial.state]}: ${trial.reason}`);
  shown = key;
  byId("trial-refused").hidden = true;
  const lines = [["Change", trial.changes.join(", ")], ["Reason", trial.reason], ["Example", trial.example]];
  set(byId("trial-text"), "class", ["running", "accepted", "unsure_kept"].includes(trial.state) ? "done" : "notice");
  byId("trial-text").replaceChildren(...lines.filter(([, text]) => text).map(([label, text]) => el("p", {}, el("b", {}, `${label}: `), text)));
}

function figures(comparisons) {
  const heads = ["On this node", "Side", "Clients", "Requests", "Errors", "Refusals", "Latency"];
  const row = (subject, side, of) => el("tr", {}, el("td", {}, subject), el("td", {}, side),
    ...[count(of.clients), count(of.requests), percent(of.errors), percent(of.refusals), time(of.requests ? of.latency_micros : null)]
      .map((text) => el("td", { class: "number" }, text)));
  const rows = comparisons.flatMap((each) => [
    row(each.subject, "on trial", each.on_trial),
    row(el("span", { class: "quiet" }, each.enough_traffic ? "" : "too little traffic so far"), "others", each.others),
  ]);
  const head = heads.map((text, index) => el("th", { scope: "col", class: index > 1 ? "number" : null }, text));
  return el("table", {}, el("thead", {}, el("tr", {}, ...head)), el("tbody", {}, ...rows));
}

for (const verb of ["accept", "revert"]) {
  byId(`trial-${verb}`).addEventListener("click", async () => {
    try {
      showTrial(await endTrial(verb), 0);
    } catch (error) {
      put(byId("trial-refused"), error.message);
      byId("trial-refused").hidden = false;
    }
  });
}
