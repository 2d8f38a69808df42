// Takes screenshots of a running node, such as those of the manual, and prints what is cut off.
//
//   node shots.mjs '{"admin": URL, "token": TEXT, "shots": [{"to": FILE, "address": "#/groups",
//     "scheme": "light" | "dark", "width": N, "height": N, "whole": BOOL, "seconds": N}, ...]}'
//
// "whole" captures the full page instead of the viewport, and "seconds" is the time for rates to
// settle.

import { bearer, flawsOf, start, visit } from "./browser.mjs";

const { admin, token, shots } = JSON.parse(process.argv[2]);
const { browser, open, complaints } = await start({ extraHTTPHeaders: bearer(token) });
const page = await open(`${admin}/ui/`);
for (const {
  to,
  address = "#/",
  scheme = "light",
  width = 1440,
  height = 900,
  whole = false,
  seconds = 0.3,
} of shots) {
  await page.emulateMedia({ colorScheme: scheme });
  await page.setViewportSize({ width, height });
  await visit(page, address);
  await page.waitForTimeout(1000 * seconds);
  await page.screenshot({ path: to, fullPage: whole });
  for (const flaw of [...(await flawsOf(page)), ...complaints.splice(0)])
    console.log(`${to}: ${flaw}`);
}
await browser.close();
