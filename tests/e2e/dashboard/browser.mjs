// Starts headless Chromium for the tests, and records page errors and requests to other origins.
//
// With WEIR_DASHBOARD=src/control-plane/admin/dashboard, the browser gets the files of that folder
// instead of those in the binary, so a change of a script needs no build.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { join } from "node:path";

/** Loads playwright-core from the folder where `.ci/run` installs it. */
export function playwright() {
  const cache = process.env.XDG_CACHE_HOME ?? join(process.env.HOME, ".cache");
  const folder = process.env.WEIR_PLAYWRIGHT ?? join(cache, "weir/playwright");
  return createRequire(join(folder, "package.json"))("playwright-core");
}

/** Returns the request header with the API token. */
export const bearer = (token) => ({ Authorization: `Bearer ${token}` });

export const PATIENCE_MS = 60_000;

/** Starts a browser; `complaints` collects errors of its pages and requests to other origins. */
export async function start(options = {}) {
  const browser = await playwright().chromium.launch({
    executablePath: process.env.WEIR_CHROMIUM ?? "/usr/bin/chromium",
    args: [
      "--no-sandbox",
      "--disable-gpu",
      "--disable-quic",
      "--no-first-run",
      "--disable-background-networking",
      "--disable-component-update",
      "--disable-sync",
    ],
  });
  const complaints = [];
  const open = async (url, more = {}) => {
    const context = await browser.newContext({
      viewport: { width: 1280, height: 900 },
      reducedMotion: "reduce",
      ...options,
      ...more,
    });
    context.setDefaultTimeout(PATIENCE_MS);
    const page = await context.newPage();
    const origin = new URL(url).origin;
    page.on("pageerror", (error) => complaints.push(`error: ${error.stack ?? error}`));
    page.on("console", (message) => {
      // The browser itself logs every response with an error status.
      if (message.type() === "error" && !message.text().startsWith("Failed to load resource"))
        complaints.push(message.text());
    });
    page.on("request", (request) => {
      if (new URL(request.url()).origin !== origin) complaints.push(`asks ${request.url()}`);
    });
    if (process.env.WEIR_DASHBOARD) await serveFolder(page, origin, process.env.WEIR_DASHBOARD);
    await page.goto(url);
    return page;
  };
  return { browser, open, complaints };
}

async function serveFolder(page, origin, folder) {
  const policy = (await fetch(`${origin}/ui/`)).headers.get("content-security-policy");
  await page.route(`${origin}/ui/**`, (route) =>
    route.fulfill({
      path: join(
        folder,
        new URL(route.request().url()).pathname.slice("/ui/".length) || "index.html",
      ),
      headers: { "content-security-policy": policy },
    }),
  );
}

/**
 * Returns a function that runs one step and prints "ok NAME". The first that fails ends the
 * program.
 */
export const stepsIn = (browser, page) => async (name, what) => {
  try {
    await what();
  } catch (error) {
    console.log(
      `not ok ${name}: ${error.stack}\n${page.url()}\n${await page
        .locator("body")
        .innerText()
        .catch(() => "")}`,
    );
    await browser.close();
    process.exit(1);
  }
  console.log(`ok ${name}`);
};

/** Opens the page at an address, and waits until it has its data. */
export async function visit(page, address) {
  await page.evaluate(
    (hash) =>
      new Promise((done) => {
        if (location.hash === hash) return done();
        addEventListener("hashchange", () => setTimeout(done), { once: true });
        location.hash = hash;
      }),
    address,
  );
  await page.locator("#page:not(.loading) h1").waitFor({ state: "attached" });
}

/** Presses Tab until an element that matches a locator has the focus. */
export async function tabTo(page, locator) {
  for (let presses = 0; presses < 200; presses += 1) {
    if (await locator.evaluateAll((all) => all.includes(document.activeElement))) return;
    await page.keyboard.press("Tab");
  }
  assert.fail(`Tab does not reach ${locator}`);
}

/** Returns the elements that are wider than their place, and the controls that have no name. */
export const flawsOf = (page) =>
  page.evaluate(() => {
    const all = (selector) =>
      [...document.querySelectorAll(selector)].filter((each) => each.checkVisibility());
    const cut = all("html, .card, .sheet, .figures > div").filter(
      (each) => each.scrollWidth > each.clientWidth + 1,
    );
    const nameless = all("a, button, input, select, textarea, [role=slider], [role=img]").filter(
      (each) => !(each.ariaLabel || each.labels?.length || each.textContent.trim()),
    );
    return [
      ...cut.map((each) => `cut off: ${each.textContent.slice(0, 60)}`),
      ...nameless.map((each) => `no name: ${each.outerHTML}`),
    ];
  });

/** Polls until `condition` returns a truthy value, and returns that value. */
export async function eventually(what, condition) {
  const end = Date.now() + PATIENCE_MS;
  for (;;) {
    const found = await condition();
    if (found) return found;
    if (Date.now() > end) throw new Error(`not within ${PATIENCE_MS} ms: ${what}`);
    await new Promise((done) => setTimeout(done, 50));
  }
}
