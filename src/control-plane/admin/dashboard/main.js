// Opens the page that the address names, and refreshes it once a second.
//
// A page has a `title`, a `node`, `load(status)`, which fetches what it shows, and
// `show(loaded, status)`. Only the open page asks the node for anything.

import { address, parse } from "./address.js";
import { ask, logIn, logInByLink } from "./api.js";
import { HEALTH_OF } from "./elements/attention.js";
import { Backend } from "./pages/backend.js";
import { Changes } from "./pages/changes.js";
import { byId, el, patch, say, set } from "./elements/dom.js";
import { Explain } from "./pages/explain.js";
import { clock } from "./format.js";
import { Group, Groups } from "./pages/groups.js";
import { Nodes } from "./pages/nodes.js";
import { Overview } from "./pages/overview.js";
import { Requests } from "./pages/requests.js";
import { Shards } from "./pages/shards.js";
import { Site, Sites } from "./pages/sites.js";

/**
 * The first part of the address, the name in the header, and the page for each number of further
 * parts.
 */
const SECTIONS = [
  ["", "Overview", [Overview]],
  ["sites", "Sites", [Sites, Site]],
  ["groups", "Groups", [Groups, Group, Backend]],
  ["shards", "Shards", [Shards, Shards]],
  ["requests", "Requests", [Requests]],
  ["changes", "Changes", [Changes]],
  ["nodes", "Nodes", [Nodes, Nodes]],
  ["explain", "Explain", [Explain]],
];

const EVERY_MS = 1000;
const PAUSE_MAX_MS = 5000;
/**
 * A pause is this many times as long as the node took to respond, so that a busy node is asked
 * less.
 */
const PATIENCE = 3;
/** Input within this time causes one request. */
const TYPING_MS = 120;

let page = null;
let last = null;
let isPaused = false;
let lostAt = null;
let timer = 0;
/** Counts refreshes, so that the responses to an earlier one are dropped. */
let round = 0;

function open() {
  const { parts, params } = parse(location.hash);
  const section = SECTIONS.find(([name]) => name === (parts[0] ?? ""));
  const Page = section?.[2][Math.max(0, parts.length - 1)];
  if (!Page) return location.replace(address([]));
  const isFirst = page === null;
  page = new Page({ parts, params, refresh: () => refreshIn(TYPING_MS) });
  patch(
    byId("pages"),
    SECTIONS.map((each, index) =>
      el(
        "a",
        {
          href: address([each[0]]),
          "aria-current": each === section && "page",
          "aria-keyshortcuts": index + 1,
        },
        each[1],
      ),
    ),
  );
  byId("page").replaceChildren(page.node);
  byId("page").className = "loading";
  showRefusal(null);
  if (!isFirst) {
    byId("page").focus({ preventScroll: true });
    scrollTo(0, 0);
    say(page.title);
  }
  refresh();
}

function refreshIn(millis) {
  clearTimeout(timer);
  round += 1;
  timer = setTimeout(refresh, millis);
}

async function refresh() {
  clearTimeout(timer);
  round += 1;
  const mine = round;
  const began = performance.now();
  let status = null;
  let loaded = null;
  let error = null;
  try {
    status = await ask("GET", "/v1/status?groups=false");
    if (mine !== round) return;
    showHeader(status);
    loaded = await page.load(status);
  } catch (thrown) {
    error = thrown;
  }
  if (mine !== round) return;
  if (error?.status === 401) return askForToken();
  const lasted = performance.now() - began;
  const pause = status
    ? Math.max(EVERY_MS - lasted, Math.min(PAUSE_MAX_MS, PATIENCE * lasted))
    : lost(error);
  if (!isPaused && !document.hidden) timer = setTimeout(refresh, pause);
  if (!status) return;
  showRefusal(error);
  if (error) return;
  const drawn = performance.now();
  byId("page").className = "";
  page.show(loaded, status);
  performance.clearMeasures("weir-refresh");
  performance.measure("weir-refresh", { start: drawn });
}

function showHeader(status) {
  const { attention, epoch, events, node } = status;
  if (lostAt !== null) say("Connection to the node restored.");
  lostAt = null;
  showLink();
  const name = status.cluster.find((each) => each.this)?.node ?? node.name;
  patch(byId("identity"), `${name} \u00b7 epoch ${epoch.published}`);
  const alarm = byId("alarm");
  alarm.hidden = attention.length === 0;
  set(alarm, "class", `badge ${HEALTH_OF[attention[0]?.severity]}`);
  patch(alarm, `${attention.length} to check`);
  document.title =
    `${attention.length > 0 ? `(${attention.length}) ` : ""}${page.title} \u2013 ${name} ` +
    "\u2013 weir";
  const fresh = last ? events.filter((event) => event.at_ms > (last.events[0]?.at_ms ?? 0)) : [];
  for (const event of fresh.slice(0, 3))
    say(`${event.group} ${event.id} is now ${event.to}: ${event.reason}`);
  last = status;
}

/** Shows why the page cannot be loaded. The page of an object that does not exist is hidden. */
function showRefusal(error) {
  byId("refused").hidden = !error;
  patch(byId("refused"), error && `${page.title}: ${error.message}`);
  byId("page").hidden = error?.status === 404;
}

function showLink(trouble = null) {
  patch(byId("link"), trouble ?? (isPaused ? "paused" : "live"));
  set(byId("link"), "class", `marked ${trouble ? "failing" : isPaused ? "paused" : "good"}`);
  document.body.classList.toggle("stale", trouble !== null);
  document.body.classList.toggle("still", trouble !== null || isPaused);
}

/** Reports that the node is unreachable; returns the pause before the next try. */
function lost(error) {
  lostAt ??= Date.now();
  showLink("unreachable");
  showRefusal({
    message:
      `no data since ${clock(lostAt)} ` +
      `(${error.status ? error.message : "the node does not respond"}); retrying`,
  });
  return Math.min(PAUSE_MAX_MS, EVERY_MS + Date.now() - lostAt);
}

function askForToken() {
  showLink("token required");
  byId("token-text").value = "";
  if (!byId("token").open) byId("token").showModal();
}

/** A digit opens a section, and the slash goes to the search of a page. */
function onKey(event) {
  const isTyping = event.target.closest("input, select, textarea, dialog");
  if (isTyping || event.ctrlKey || event.altKey || event.metaKey) return;
  const section = /^[1-9]$/.test(event.key) && SECTIONS[event.key - 1];
  const search = event.key === "/" && byId("page").querySelector("input");
  if (section) location.hash = address([section[0]]);
  if (search) search.focus();
  if (section || search) event.preventDefault();
}

byId("token").addEventListener("close", async () => {
  byId("token-wrong").hidden = await logIn(byId("token-text").value.trim()).catch(() => true);
  refresh();
});
// The login dialog cannot be cancelled: without a token the page has no data.
byId("token").addEventListener("cancel", (event) => event.preventDefault());
byId("change").addEventListener("close", () => refreshIn(0));
byId("skip").addEventListener("click", () => byId("page").focus());
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  set(byId("pause"), "aria-pressed", String(isPaused));
  showLink();
  refreshIn(0);
  if (isPaused) clearTimeout(timer);
});
document.addEventListener("visibilitychange", () => {
  if (document.hidden) clearTimeout(timer);
  else if (!isPaused && !byId("token").open) refresh();
});
document.addEventListener("keydown", onKey);
addEventListener("hashchange", async () => {
  await logInByLink();
  open();
});

await logInByLink();
open();
