// Tests the dashboard with 5,000 sites and 1,000 backends: what it shows first, what it fetches,
// and search, sorting and paging by keyboard alone.
//
//   node large.mjs '{"admin": URL, "proxy": URL, "token": TEXT}'
//
// The group of site s4321 has no backend that is up. Every step that passes prints "ok NAME".

import assert from "node:assert/strict";
import { get } from "node:http";
import { bearer, eventually, flawsOf, start, stepsIn, tabTo, visit } from "./browser.mjs";

const RESPONSE_BYTES_MAX = 40_000;

const { admin, proxy, token } = JSON.parse(process.argv[2]);
const { browser, open, complaints } = await start({ extraHTTPHeaders: bearer(token) });
const page = await open(`${admin}/ui/`);
const step = stepsIn(browser, page);
const sizes = new Map();
page.on("response", async (response) => {
  // The browser may be closed before a response is complete.
  if (response.url().includes("/v1/"))
    sizes.set(response.url(), (await response.text().catch(() => "")).length);
});
const traffic = setInterval(() => {
  for (const site of ["s4321", "s4999", "s4999"])
    get(proxy, { headers: { Host: `${site}.example` } }, (answer) => answer.resume()).on(
      "error",
      () => {},
    );
}, 100);
const names = (table) => page.locator(`${table} tbody td:first-child a`).allTextContents();
const begins = (table, ...first) =>
  eventually(
    `${first} first`,
    async () => (await names(table)).slice(0, first.length).join() === first.join(),
  );

await step("the map shows the failing site and the busiest, and counts the others", async () => {
  await page.locator('#map .box.failing[href="#/sites/s4321"]').waitFor();
  await page.locator('#map .box.good[href="#/sites/s4999"]').waitFor();
  await page.locator('#map .box[aria-label^="4,993 more sites"]').waitFor();
  assert.ok((await page.locator("#map .box").count()) < 35);
  assert.deepEqual(await flawsOf(page), []);
});

await step("sites in trouble come first, and any site is found by keyboard", async () => {
  await page.keyboard.press("2");
  await begins("#sites", "s4321", "s4999");
  await page.keyboard.press("/");
  await page.keyboard.type("S2500.exa");
  await eventually("the one", async () => (await names("#sites")).join() === "s2500");
  assert.match(page.url(), /#\/sites\?find=S2500.exa$/);
});

await step("pages and sorting work by keyboard", async () => {
  await visit(page, "#/groups/app");
  await page.getByText("1 to 25 of 1,000").waitFor();
  await tabTo(page, page.getByRole("button", { name: "Next" }));
  await page.keyboard.press("Enter");
  // Those in maintenance come first, by the number in the name.
  await begins("#backends", "b26", "b27");
  const head = page.locator("#backends thead th").first();
  await head.getByRole("button").press("Enter");
  await begins("#backends", "b0", "b1");
  await page.keyboard.press("Enter");
  await begins("#backends", "b999");
  assert.equal(await head.getAttribute("aria-sort"), "descending");
});

await step("the focus stays while figures change", async () => {
  await page.getByRole("link", { name: "b997", exact: true }).focus();
  const refreshed = () =>
    page.evaluate(() => performance.getEntriesByName("weir-refresh")[0].startTime);
  const before = await refreshed();
  await eventually("a refresh", async () => (await refreshed()) > before);
  assert.equal(await page.evaluate(() => document.activeElement.textContent), "b997");
});

await step("no response grows with the number of sites or backends", async () => {
  await page.keyboard.press("Enter");
  await eventually("the past of a backend", () =>
    [...sizes.keys()].some((url) => url.includes("backend=b997")),
  );
  assert.deepEqual(
    [...sizes].filter(([, bytes]) => bytes > RESPONSE_BYTES_MAX),
    [],
  );
});

clearInterval(traffic);
await step("the console has no errors", async () => assert.deepEqual(complaints, []));
await browser.close();
