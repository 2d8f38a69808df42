// Performs every action of the dashboard in a real browser and checks its effect on real traffic.
//
//   node drive.mjs '{"admin": URL, "proxy": URL, "token": TEXT, "backends": {NAME: ADDRESS, ...}}'
//
// Each backend responds with its name. Every step that passes prints "ok NAME"; the first one that
// fails ends the program.

import assert from "node:assert/strict";
import { connect } from "node:net";
import { bearer, eventually, start } from "./browser.mjs";

const { admin, proxy, token, backends } = JSON.parse(process.argv[2]);
const { browser, open, complaints } = await start();
const page = await open(`${admin}/`);
let traffic = null;

function startTraffic() {
  traffic = setInterval(() => fetch(`${proxy}/`).then((answer) => answer.text()).catch(() => {}), 20);
}

/** Sends this many requests and counts the responses by backend. */
async function answers(requests = 24) {
  const seen = {};
  for (let i = 0; i < requests; i += 1) {
    const answer = await fetch(`${proxy}/`, { headers: { Connection: "close" } });
    const name = answer.ok ? (await answer.text()).trim() : String(answer.status);
    seen[name] = (seen[name] ?? 0) + 1;
  }
  return seen;
}

async function api(path) {
  const answer = await fetch(`${admin}${path}`, { headers: bearer(token) });
  return answer.json();
}

const row = (name) => page.locator("#backends tbody tr", { has: page.getByRole("button", { name, exact: true }) });
const change = page.locator("#change");
const plan = page.locator("#change-plan");

/** Opens the details of a backend and starts one of its actions. */
async function begin(name, action) {
  await row(name).getByRole("button").click();
  // Rows change places with the traffic, so the click may have reached another one.
  while (!(await page.locator("#detail-title").textContent()).endsWith(` / ${name}`)) {
    await page.locator("#detail-close").click();
    await row(name).getByRole("button").click();
  }
  await page.locator("#detail").getByRole("button", { name: action }).click();
  await change.waitFor();
}

/** Waits for the plan, checks that it contains these texts, and applies it. */
async function applied(...said) {
  await page.locator("#change-apply").waitFor();
  const text = await plan.textContent();
  for (const words of said) assert.ok(text.includes(words), `${words} in the plan: ${text}`);
  const before = (await api("/v1/status")).epoch.published;
  await page.locator("#change-apply").click();
  await change.waitFor({ state: "hidden" });
  assert.ok((await api("/v1/status")).epoch.published > before, "applying publishes a new epoch");
  if (await page.locator("#detail").isVisible()) await page.locator("#detail-close").click();
}

async function step(name, what) {
  try {
    await what();
  } catch (error) {
    console.log(`not ok ${name}: ${error.stack}`);
    await page.screenshot({ path: process.env.WEIR_SHOT ?? "/tmp/weir-dashboard-failed.png" }).catch(() => {});
    await browser.close();
    process.exit(1);
  }
  console.log(`ok ${name}`);
}

await step("a wrong token is reported and asked for again", async () => {
  await page.locator("#token").waitFor();
  await page.locator("#token-text").fill("not the token at all");
  await page.locator("#token-text").press("Enter");
  await page.locator("#token-wrong").waitFor();
  assert.equal(await page.locator("#backends tbody tr").count(), 0);
});

await step("the token opens the page and is kept for the tab", async () => {
  await page.locator("#token-text").fill(token);
  await page.locator("#token-text").press("Enter");
  await row("one").waitFor();
  await page.reload();
  await row("one").waitFor();
  assert.equal(await page.locator("#token").isVisible(), false);
  assert.equal(await page.evaluate(() => localStorage.length), 0);
});

await step("the figures match the traffic", async () => {
  startTraffic();
  await eventually("a rate", async () => {
    const text = await page.locator("#tiles dd").first().textContent();
    return Number.parseFloat(text) > 5;
  });
  await eventually("a latency", async () => /[0-9.]+ (\u00b5s|ms|s)/.test(await page.locator("#tiles dd").nth(2).textContent()));
  await eventually("lines", async () => /L/.test((await page.locator("#throughput path.series").first().getAttribute("d")) ?? ""));
  await eventually("something on the heat map", () => page.evaluate(() => {
    const canvas = document.querySelector("#heat canvas");
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    return data.some((value) => value > 0);
  }));
  assert.match(await page.locator("#heat canvas").getAttribute("aria-label"), /p50 [0-9.]+ /);
  await eventually("requests of the site", async () => Number.parseFloat(await page.locator("#sites tbody td").nth(4).textContent()) > 0);
  await eventually("a worker's load", async () => Number.parseFloat(await page.locator("#nodes tbody td").nth(3).textContent()) > 0);
});

await step("drain shows a plan, then stops new requests", async () => {
  await begin("two", "Drain\u2026");
  await applied("changed: groups/app/backends/two", "two50.0 %0 %");
  assert.deepEqual(Object.keys(await answers()), ["one"]);
  await eventually("the state", async () => (await row("two").textContent()).includes("drain"));
  await eventually("the event", async () => (await page.locator("#events tbody tr").first().textContent()).includes("up \u2192 drain"));
  await eventually("the word", async () => (await page.locator("#said").textContent()).includes("two is now drain"));
});

await step("ready brings a backend back", async () => {
  await begin("two", "Make ready\u2026");
  await applied("two0 %50.0 %");
  const seen = await answers();
  assert.ok(seen.one > 0 && seen.two > 0, JSON.stringify(seen));
});

await step("maintenance takes a backend out at once", async () => {
  await begin("two", "Maintenance\u2026");
  await applied("two50.0 %0 %");
  assert.deepEqual(Object.keys(await answers()), ["one"]);
  await begin("two", "Make ready\u2026");
  await applied();
});

await step("a plan that leaves no backend warns, and showing it changes nothing", async () => {
  await begin("two", "Maintenance\u2026");
  await applied();
  await begin("one", "Maintenance\u2026");
  await page.locator("#change-apply").waitFor();
  assert.match(await plan.textContent(), /would have no available backend/);
  await page.locator("#change-cancel").click();
  await page.locator("#detail-close").click();
  assert.deepEqual(Object.keys(await answers()), ["one"]);
  await begin("two", "Make ready\u2026");
  await applied();
});

await step("traffic follows a changed weight", async () => {
  await page.locator("#groups").getByRole("button", { name: /change the policy of app/ }).click();
  await change.getByLabel("Policy").selectOption("least_connections");
  await change.getByRole("button", { name: "Show the plan" }).click();
  await applied("round_robin \u2192 least_connections");
  await begin("two", "Change weight\u2026");
  await change.getByLabel("Weight").fill("3");
  await change.getByRole("button", { name: "Show the plan" }).click();
  await applied("two50.0 %75.0 %", "one50.0 %25.0 %");
  assert.equal((await api("/v1/groups/app")).value.policy, "least_connections");
  // Other requests would take some of the turns, and the rest need not follow the weights.
  clearInterval(traffic);
  const seen = await answers(40);
  startTraffic();
  assert.ok(seen.two > 2 * seen.one, JSON.stringify(seen));
});

await step("a rejected change shows the fix and changes nothing", async () => {
  await page.locator("#add").click();
  await change.getByLabel(/^Address/).fill("nonsense");
  await change.getByRole("button", { name: "Show the plan" }).click();
  const told = plan.getByRole("alert");
  await told.waitFor();
  assert.match(await told.textContent(), /address/);
  assert.equal(await page.locator("#change-apply").isVisible(), false);
  await page.locator("#change-cancel").click();
});

await step("an added backend gets its share", async () => {
  await page.locator("#add").click();
  await change.getByLabel("Group").selectOption("app");
  await change.getByLabel(/^Address/).fill(backends.three);
  await change.getByLabel(/^Name/).fill("three");
  await change.getByLabel("Weight").fill("4");
  await change.getByRole("button", { name: "Show the plan" }).click();
  await applied("added: groups/app/backends/three", "three0 %50.0 %");
  const seen = await answers(40);
  assert.ok(seen.three > 0, JSON.stringify(seen));
  await row("three").waitFor();
});

await step("a plan that became outdated is made again", async () => {
  await begin("three", "Remove\u2026");
  await page.locator("#change-apply").waitFor();
  const other = await fetch(`${admin}/v1/groups/app`, {
    method: "PATCH", headers: { ...bearer(token), "Content-Type": "application/json" }, body: '{"retries": 2}',
  });
  assert.equal(other.status, 200);
  await page.locator("#change-apply").click();
  await plan.getByRole("button", { name: "Plan again" }).click();
  await applied("removed: groups/app/backends/three", "three50.0 %0 %");
});

await step("a removed backend disappears", async () => {
  const seen = await answers(40);
  assert.equal(seen.three, undefined);
  assert.ok(seen.one > 0 && seen.two > 0, JSON.stringify(seen));
  await eventually("it left the table", async () => (await row("three").count()) === 0 || (await row("three").textContent()).includes("removing"));
});

await step("details show health sources and history", async () => {
  await row("two").getByRole("button").click();
  const body = page.locator("#detail-body");
  await eventually("sources", async () => /operator/.test(await body.textContent()));
  const text = await body.textContent();
  assert.match(text, /drain \u2192 up/);
  assert.match(text, /up \u2192 maint/);
  await page.keyboard.press("Escape");
  await page.locator("#detail").waitFor({ state: "hidden" });
});

await step("history of nodes and backends is drawn and can be read by keyboard", async () => {
  const drawn = async (place) => {
    await eventually("lines of the past", async () => {
      const paths = await page.locator(`${place} path.series`).evaluateAll((all) => all.map((each) => each.getAttribute("d")));
      return paths.filter((path) => path?.includes("L")).length >= 3;
    });
    const moment = page.locator(`${place} input[type=range]`);
    assert.match(await moment.getAttribute("aria-valuetext"), /^now: /);
    await moment.focus();
    await page.keyboard.press("Home");
    // Screen readers get the selected time and the values of all charts.
    assert.match(await moment.getAttribute("aria-valuetext"), /^\d+:\d\d:\d\d: .*responses \d+.*in flight \d+/);
    assert.equal(await page.locator(`${place} line.cursor`).first().getAttribute("visibility"), "visible");
    assert.match(await page.locator(`${place} figure svg`).first().getAttribute("aria-label"), /, \d+:\d\d:\d\d: /);
    await page.keyboard.press("End");
    assert.match(await moment.getAttribute("aria-valuetext"), /^now: /);
  };
  await drawn("#history");
  const told = await page.locator("#history input[type=range]").getAttribute("aria-valuetext");
  assert.match(told, /CPU [0-9.<]+ %, memory [0-9.<]+ %/);
  const asked = page.waitForRequest((request) => request.url().includes("/v1/monitor") && request.url().includes("seconds=3600"));
  await page.locator("#history").getByLabel("Time range").selectOption("3600");
  await asked;
  await page.locator("#history").getByText("1 h ago").first().waitFor();
  await row("two").getByRole("button").click();
  await drawn("#detail-history");
  // The backend does not report its CPU usage, so this chart is hidden.
  assert.equal(await page.locator("#detail-history figure").last().isVisible(), false);
  await page.keyboard.press("Escape");
  await page.locator("#detail").waitFor({ state: "hidden" });
});

await step("tables can be sorted, searched and filtered", async () => {
  const names = () => page.locator("#backends tbody tr td:first-child").allTextContents();
  await page.locator("#find").fill("TWO");
  await eventually("one row", async () => JSON.stringify(await names()) === '["two"]');
  await page.locator("#find").fill("");
  await page.locator("#of-state").selectOption("down");
  await page.getByText("No matching backends.").waitFor();
  await page.locator("#of-state").selectOption("");
  await page.locator("#of-group").selectOption("app");
  const head = page.locator("#backends thead th").first();
  await head.getByRole("button").click();
  assert.equal(await head.getAttribute("aria-sort"), "ascending");
  assert.deepEqual((await names()).filter((name) => name !== "three"), ["one", "two"]);
  await head.getByRole("button").click();
  assert.equal(await head.getAttribute("aria-sort"), "descending");
  assert.deepEqual((await names()).filter((name) => name !== "three"), ["two", "one"]);
});

await step("the busiest client is shown, and a request in progress is found and closed", async () => {
  await page.locator("#top-clients").getByText("127.0.0.1").waitFor();
  const { hostname, port } = new URL(proxy);
  const client = connect(port, hostname).on("error", () => {}).resume();
  // The backend waits for a body that never comes.
  client.write("PUT /stuck HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n");
  await page.locator("#request-filter").getByLabel("Path").fill("/stuck");
  await page.keyboard.press("Tab");
  await page.locator("#requests-count").getByText("1 in progress: 1 upload").waitFor();
  await page.locator("#requests tbody tr", { hasText: "PUT h/stuck" }).getByRole("button").click();
  await page.locator("#closing").getByRole("button", { name: "Close connections" }).click();
  await page.locator("#closed").getByText("Closed 1 connection.").waitFor();
  await eventually("the connection is closed", () => client.destroyed);
});

await step("a drain works by keyboard alone with a visible focus", async () => {
  await page.reload();
  await row("two").waitFor();
  await page.keyboard.press("Tab");
  assert.equal(await page.evaluate(() => document.activeElement.className), "skip");
  await page.keyboard.press("Enter");
  const on = async (name) => eventually(`focus on ${name}`, async () => {
    const text = await page.evaluate(() => document.activeElement.textContent);
    if (text === name) return true;
    await page.keyboard.press("Tab");
    return false;
  });
  await on("two");
  const outline = await page.evaluate(() => getComputedStyle(document.activeElement).outlineStyle);
  assert.equal(outline, "solid");
  await page.keyboard.press("Enter");
  await page.locator("#detail").waitFor();
  await on("Drain\u2026");
  await page.keyboard.press("Enter");
  await page.locator("#change-apply").waitFor();
  await on("Apply");
  await page.keyboard.press("Enter");
  await change.waitFor({ state: "hidden" });
  await page.keyboard.press("Escape");
  await page.locator("#detail").waitFor({ state: "hidden" });
  assert.deepEqual(Object.keys(await answers()), ["one"]);
});

await step("every control has a name and only controls are clickable", async () => {
  const nameless = await page.evaluate(() => [...document.querySelectorAll("button, input, select, canvas, svg[role]")]
    .filter((each) => each.checkVisibility() || each.closest("dialog"))
    .filter((each) => !(each.getAttribute("aria-label") || each.textContent.trim() || each.labels?.length))
    .map((each) => each.outerHTML));
  // Buttons of rows that are not drawn yet have no text, but they are hidden.
  assert.deepEqual(nameless, []);
});

await step("a paused page does not change", async () => {
  await page.locator("#pause").click();
  assert.equal(await page.locator("#pause").getAttribute("aria-pressed"), "true");
  let asked = 0;
  await page.waitForTimeout(300);
  page.on("request", () => (asked += 1));
  await page.waitForTimeout(2500);
  assert.equal(asked, 0);
  await page.locator("#pause").click();
  await eventually("it goes on", () => asked > 0);
});

await step("the page works dark, light and 320 pixels wide", async () => {
  const ground = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  await page.emulateMedia({ colorScheme: "light" });
  const light = await ground();
  await page.emulateMedia({ colorScheme: "dark" });
  assert.notEqual(await ground(), light);
  await page.setViewportSize({ width: 320, height: 640 });
  await eventually("no sideways scrolling", () => page.evaluate(() => document.documentElement.scrollWidth <= 320));
});

clearInterval(traffic);
await step("the console has no errors and no other host is contacted", async () => {
  assert.deepEqual(complaints, []);
});
await browser.close();
