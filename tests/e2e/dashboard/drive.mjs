// Opens every page of the dashboard in a real browser, performs every action, and checks its effect
// on real traffic.
//
//   node drive.mjs '{"admin": URL, "proxy": URL, "token": TEXT, "backends": {NAME: ADDRESS, ...}}'
//
// Each backend responds with its name. Every step that passes prints "ok NAME"; the first one that
// fails ends the program.

import assert from "node:assert/strict";
import { get } from "node:http";
import { connect } from "node:net";
import { bearer, eventually, flawsOf, start, stepsIn, tabTo, visit } from "./browser.mjs";

const { admin, proxy, token, backends } = JSON.parse(process.argv[2]);
const { browser, open, complaints } = await start();
const page = await open(`${admin}/ui/#/groups?find=o`);
const step = stepsIn(browser, page);
let traffic = null;

/** Markup in a path, a shard key and an address. */
const HOSTILE = "<img/src=x/onerror=alert(1)>";

function startTraffic() {
  const send = (path, headers) =>
    get(proxy, { path, headers }, (answer) => answer.resume()).on("error", () => {});
  traffic = setInterval(() => {
    send("/", {});
    send(`/tenant/${HOSTILE}`, { "X-Tenant": HOSTILE });
  }, 50);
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

const row = (name) =>
  page.locator("#backends tbody tr", { has: page.getByRole("link", { name, exact: true }) });
const change = page.locator("#change");
const plan = page.locator("#change-plan");

const box = (name) => page.locator(`#map .box[aria-label^="${name}:"]`);
const hash = () => new URL(page.url()).hash;

/** Opens the page of a backend and starts one of its actions. */
async function begin(name, action) {
  await visit(page, `#/groups/app/${name}`);
  await page.locator("#actions").getByRole("button", { name: action }).click();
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
}

await step("a wrong token is reported and asked for again", async () => {
  await page.locator("#token").waitFor();
  await page.locator("#token-text").fill("not the token at all");
  await page.locator("#token-text").press("Enter");
  await page.locator("#token-wrong").waitFor();
  assert.equal(await page.locator("#backends tbody tr").count(), 0);
});

await step("the token opens the page of the address and is kept for the tab", async () => {
  await page.locator("#token-text").fill(token);
  await page.locator("#token-text").press("Enter");
  await row("one").waitFor();
  await page.reload();
  await row("one").waitFor();
  assert.equal(await page.getByLabel("Find").inputValue(), "o");
  assert.equal(await page.locator("#token").isVisible(), false);
  assert.equal(await page.evaluate(() => localStorage.length), 0);
});

await step("the map and the figures show the same traffic", async () => {
  startTraffic();
  await visit(page, "#/");
  await page.getByText("Nothing needs attention").waitFor();
  const read = () =>
    page.evaluate(() => ({
      total: Number.parseFloat(document.querySelector("#figures dd").textContent),
      boxes: [...document.querySelectorAll("#map .box")].map((each) => [
        each.ariaLabel.split(":")[0],
        Number(each.querySelector(".rate").textContent),
      ]),
    }));
  await eventually("sums that agree", async () => {
    const { total, boxes } = await read();
    const sumOf = (kind) =>
      boxes.filter(([name]) => name.startsWith(kind)).reduce((sum, [, rate]) => sum + rate, 0);
    const agrees = (kind) => Math.abs(sumOf(kind) - total) <= 0.03 * total;
    return (
      total > 1 &&
      ["listener", "site", "group", "backend"].every(agrees) &&
      sumOf("shard") > 0 &&
      sumOf("shard") < total
    );
  });
  assert.match(await page.locator("#figures").innerText(), /p99\s+[0-9.]+ (\u00b5s|ms|s)/);
  assert.equal(
    (await page.locator("#figures, #map").allInnerTexts()).join().match(/p99/g).length,
    1,
  );
  assert.ok((await page.locator("#map .ribbon").count()) >= 6);
});

await step("the map leads to pages, and the browser leads back", async () => {
  await page.locator('#map a.box[aria-label^="site "]').click();
  await page
    .locator("#routes tr", { hasText: "path_prefix /tenant/" })
    .getByRole("link", { name: "by-tenant" })
    .waitFor();
  await box("route tenants").waitFor();
  await box("group app").click();
  await row("one").waitFor();
  assert.equal(hash(), "#/groups/app");
  await page.goBack();
  await page.locator("#routes").waitFor();
  await page.evaluate((name) => (location.hash = `#/sites/${encodeURIComponent(name)}`), HOSTILE);
  await page.locator("#refused", { hasText: HOSTILE }).waitFor();
});

await step("keys and paths from clients are shown as text", async () => {
  await visit(page, "#/shards");
  await page.locator("#keys tbody tr", { hasText: HOSTILE }).getByText("100.0 %").first().waitFor();
  await visit(page, "#/requests");
  await page.locator("#top-paths").getByText("<img").waitFor();
  assert.equal(await page.locator("main img").count(), 0);
});

await step("a URL is explained, and its address has no headers", async () => {
  await visit(page, "#/explain");
  await page.getByLabel("URL").fill("http://h/tenant/x");
  await page.getByLabel("Headers").fill("X-Tenant: acme");
  await page.getByLabel("URL").press("Enter");
  await page.locator("#answer").getByText("chosen", { exact: true }).waitFor();
  assert.match(
    await page.locator("#answer ol").textContent(),
    /Routetenants.*by-tenantkey acme \u2192 cell.*Backendc1/,
  );
  assert.equal(hash(), `#/explain?url=${encodeURIComponent("http://h/tenant/x")}`);
  await page.reload();
  await page.locator("#answer").getByText("the key is missing: rejected").waitFor();
});

await step("drain shows a plan, then stops new requests", async () => {
  await begin("two", "Drain\u2026");
  await applied("changed: groups/app/backends/two", "two50.0 %0 %");
  assert.deepEqual(Object.keys(await answers()), ["one"]);
  await visit(page, "#/");
  await box("backend app/two").getByText("drain").waitFor();
  await visit(page, "#/changes");
  await page.locator("#events tbody tr", { hasText: "up \u2192 drain" }).waitFor();
  await page
    .locator("#changes tbody tr", { hasText: /admin token.*two.*state "ready" . "drain"/ })
    .waitFor();
  await eventually("the word", async () =>
    (await page.locator("#said").textContent()).includes("two is now drain"),
  );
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
  assert.deepEqual(Object.keys(await answers()), ["one"]);
  await begin("two", "Make ready\u2026");
  await applied();
});

await step("traffic follows a changed weight", async () => {
  await visit(page, "#/groups/app");
  await page.getByRole("button", { name: "Change policy" }).click();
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
  await visit(page, "#/groups");
  await page.locator("#add").click();
  await change.getByLabel("Group").fill("app");
  await change.getByLabel(/^Address/).fill("nonsense");
  await change.getByRole("button", { name: "Show the plan" }).click();
  const told = plan.getByRole("alert");
  await told.waitFor();
  assert.match(await told.textContent(), /address/);
  assert.equal(await page.locator("#change-apply").isVisible(), false);
  await page.locator("#change-cancel").click();
});

await step("adding a backend does not replace one of the same name", async () => {
  await page.locator("#add").click();
  await change.getByLabel("Group").fill("app");
  await change.getByLabel(/^Address/).fill(backends.three);
  await change.getByLabel(/^Name/).fill("one");
  await change.getByRole("button", { name: "Show the plan" }).click();
  await plan.getByText("already exists").waitFor();
  await page.locator("#change-cancel").click();
});

await step("a change is undone from the history", async () => {
  await begin("two", "Maintenance\u2026");
  await applied("will not be saved");
  await visit(page, "#/changes");
  await page.getByRole("button", { name: "Undo" }).first().click();
  await applied('state "maint" \u2192 "ready"');
  await page.locator("#changes").getByText("undone by").waitFor();
  assert.ok((await answers()).two > 0);
  await visit(page, "#/groups");
});

await step("an added backend gets its share", async () => {
  await page.locator("#add").click();
  await change.getByLabel("Group").fill("app");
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
    method: "PATCH",
    headers: { ...bearer(token), "Content-Type": "application/json" },
    body: '{"retries": 2}',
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
  await row("one").waitFor();
  await row("three").waitFor({ state: "detached" });
});

await step("the page of a backend shows health sources and history", async () => {
  await row("two").getByRole("link").click();
  await page.locator("#sources").getByText("operator").waitFor();
  assert.match(await page.locator("#events").textContent(), /up \u2192 maint.*drain \u2192 up/);
  await page.locator('#history path.series[d*="L"]').first().waitFor({ state: "attached" });
  // The backend does not report its CPU usage, so this chart is hidden.
  assert.equal(await page.locator("#history figure").last().isVisible(), false);
});

await step(
  "charts begin with the history of the node, have axes, and can be read by keyboard",
  async () => {
    await eventually(
      "two samples",
      async () => (await api("/v1/traffic/history")).samples.length >= 2,
    );
    await visit(page, "#/");
    const chart = page.locator("#history figure").first();
    await chart.locator(".axis text").first().waitFor();
    assert.match(await chart.locator("path.series").first().getAttribute("d"), /L/);
    assert.match(
      (await chart.locator(".axis text").allTextContents()).join(" "),
      /^0 [0-9. ]+ \d\d:\d\d/,
    );
    assert.ok((await chart.locator(".changes line").count()) > 0);
    assert.ok((await page.locator('#history .heat path[d^="M"]').count()) > 0);
    await chart.getByRole("slider").press("Home");
    assert.equal(await chart.getByRole("slider").getAttribute("aria-valuenow"), "0");
    await page.keyboard.press("ArrowRight");
    assert.match(
      await chart.getByRole("slider").getAttribute("aria-valuetext"),
      /^\d\d:\d\d:\d\d: all [0-9.]+, 4xx/,
    );
    assert.match(
      await page.locator("#history .key").last().textContent(),
      /^\d\d:\d\d:\d\dp50 .+p99 ./,
    );
    const asked = page.waitForRequest(/traffic\/history\?seconds=3600/);
    await page.getByLabel("Range").selectOption("3600");
    await asked;
    assert.equal(hash(), "#/?range=3600");
  },
);

await step("a trial is started, needs attention, and is reverted", async () => {
  await begin("two", "Change weight\u2026");
  await change.getByLabel("Weight").fill("2");
  await change.getByRole("button", { name: "Show the plan" }).click();
  await page.locator("#change-try").click();
  await page.locator("#trial").getByText("Running").waitFor();
  await page.locator("#alarm").click();
  const { attention } = await api("/v1/status");
  // A starved machine may add other items.
  const { advice } = attention.find((item) => item.kind === "trial_running");
  await page.locator("#attention li", { hasText: advice }).getByRole("link").click();
  await page.getByRole("button", { name: "Revert now" }).click();
  await page.locator("#trial").getByText("Reverted at").waitFor();
  assert.equal((await api("/v1/groups/app/backends/two")).value.weight, 3);
});

await step(
  "the busiest client is shown, and a request in progress is found and closed",
  async () => {
    await visit(page, "#/requests");
    await page.locator("#top-clients").getByText("127.0.0.1").waitFor();
    const { hostname, port } = new URL(proxy);
    const client = connect(port, hostname)
      .on("error", () => {})
      .resume();
    // The backend waits for a body that never comes.
    client.write("PUT /stuck HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n");
    await page.getByLabel("Path").fill("/stuck");
    await page.locator("#requests").getByText("1 in progress: 1 upload").waitFor();
    await page
      .locator("#requests tbody tr", { hasText: "PUT h/stuck" })
      .getByRole("button")
      .click();
    await page.locator("#closing").getByRole("button", { name: "Close connections" }).click();
    await page.locator("#requests").getByText("Closed 1 connection.").waitFor();
    await eventually("the connection is closed", () => client.destroyed);
  },
);

await step("a drain works by keyboard alone with a visible focus", async () => {
  await page.reload();
  await page.locator("#pages a").first().waitFor();
  await page.keyboard.press("Tab");
  assert.equal(await page.evaluate(() => document.activeElement.id), "skip");
  await page.keyboard.press("1");
  await box("backend app/two").waitFor();
  await tabTo(page, box("backend app/two"));
  assert.equal(
    await page.evaluate(() => getComputedStyle(document.activeElement).outlineStyle),
    "solid",
  );
  assert.match(await box("backend app/one").getAttribute("class"), /dim/);
  await page.keyboard.press("Enter");
  const drain = page.getByRole("button", { name: "Drain\u2026" });
  await drain.waitFor();
  await tabTo(page, drain);
  await page.keyboard.press("Enter");
  await page.locator("#change-apply").waitFor();
  await tabTo(page, page.locator("#change-apply"));
  await page.keyboard.press("Enter");
  await change.waitFor({ state: "hidden" });
  assert.deepEqual(Object.keys(await answers()), ["one"]);
});

await step(
  "every page has a key and an address, names its controls, and fits a phone",
  async () => {
    const check = async () => {
      await page.locator("#page:not(.loading) h1").waitFor({ state: "attached" });
      for (const width of [320, 1280]) {
        await page.setViewportSize({ width, height: 900 });
        await eventually(
          `no flaws of ${hash()} at ${width} pixels`,
          async () => (await flawsOf(page)).length === 0,
        );
      }
    };
    for (const [index, name] of [
      "",
      "sites",
      "groups",
      "shards",
      "requests",
      "changes",
      "nodes",
      "explain",
    ].entries()) {
      await page.keyboard.press(String(index + 1));
      await page.locator(`#pages a[aria-current][href="#/${name}"]`).waitFor();
      assert.equal(hash(), `#/${name}`);
      await check();
    }
    for (const address of [
      `#/sites/${(await api("/v1/traffic/sites")).rows[0].name}`,
      "#/groups/app",
      "#/groups/app/one",
    ]) {
      await visit(page, address);
      await check();
    }
    const ground = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
    const light = await ground();
    await page.emulateMedia({ colorScheme: "dark" });
    assert.notEqual(await ground(), light);
  },
);

await step("a paused page does not change", async () => {
  await page.locator("#pause").click();
  assert.equal(await page.locator("#pause").getAttribute("aria-pressed"), "true");
  // A refresh that was in progress may still ask for the rest of its page, but none may begin.
  let asked = 0;
  await page.evaluate(() => fetch("/live"));
  page.on("request", (request) => (asked += Number(request.url().includes("/v1/status"))));
  await page.waitForTimeout(1500);
  assert.equal(asked, 0);
  await page.locator("#pause").click();
  await eventually("it goes on", () => asked > 0);
});

clearInterval(traffic);
await step("the console has no errors and no other host is contacted", async () => {
  assert.deepEqual(complaints, []);
});
await browser.close();
