// Tests the cluster table of the dashboard with three nodes: their status, and the epochs of their
// workers.
//
//   node cluster.mjs '{"nodes": [URL, URL, URL], "token": TEXT}'
//
// A line "kill" on standard output asks the test to kill the last node; the test replies "killed"
// on standard input. Every step that passes prints "ok NAME".

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { bearer, eventually, flawsOf, start, stepsIn } from "./browser.mjs";

const { nodes, token } = JSON.parse(process.argv[2]);
const { browser, open, complaints } = await start({ extraHTTPHeaders: bearer(token) });
const page = await open(`${nodes[0]}/ui/#/nodes`);
const step = stepsIn(browser, page);
const rows = page.locator("#cluster tbody tr");
const texts = async () =>
  Object.fromEntries(
    await rows.evaluateAll((all) =>
      all.map((row) => [
        row.cells[0].textContent.split(" ")[0],
        [...row.cells].map((cell) => cell.textContent),
      ]),
    ),
  );

async function retries(node, count) {
  const answer = await fetch(`${nodes[node]}/v1/groups/app?wait=node`, {
    method: "PATCH",
    headers: { ...bearer(token), "Content-Type": "application/json" },
    body: JSON.stringify({ retries: count }),
  });
  assert.equal(answer.status, 200, await answer.text());
}

await step("all nodes are listed with the epoch of each worker", async () => {
  await eventually("three nodes alive", async () => {
    const seen = await texts();
    return ["n0", "n1", "n2"].every(
      (name) => seen[name]?.[1] === "alive" && seen[name][2] === "1 on all 2",
    );
  });
  const seen = await texts();
  assert.match(seen.n0[0], /this node/);
  assert.equal(await page.locator("#cluster .failing, #cluster .degraded").count(), 0);
});

await step("any node shows the history of every node", async () => {
  const drawn = () => page.locator("#history path.series").first().getAttribute("d");
  await eventually("what this one was like", async () => (await drawn())?.includes("L"));
  const asked = page.waitForResponse((response) => response.url().includes("/v1/monitor?node=n1"));
  await rows.getByRole("link", { name: "n1" }).click();
  const { nodes: told, backends } = await (await asked).json();
  assert.deepEqual([told.map((each) => each.node), backends], [["n1"], []]);
  await eventually("what the other was like", async () => (await drawn())?.includes("L"));
});

await step(
  "a node with an older epoch is marked as behind, a node that differs is named",
  async () => {
    await retries(1, 3);
    await eventually("the others are behind", async () => {
      const seen = await texts();
      return (
        seen.n1[2] === "2 on all 2" &&
        seen.n0[2] === "1 on all 2, 2 behind" &&
        seen.n2[2].endsWith("2 behind")
      );
    });
    await retries(0, 4);
    await retries(2, 3);
    await eventually("it differs at the same epoch", async () => {
      const seen = await texts();
      return seen.n0[2] === "2 on all 2" && seen.n1[1].includes("config mismatch");
    });
    for (const node of [0, 1, 2]) await retries(node, 5);
    await eventually("all are there", async () => {
      const seen = await texts();
      return ["n0", "n1", "n2"].every(
        (name) => seen[name][1] === "alive" && seen[name][2] === "3 on all 2",
      );
    });
  },
);

await step("a dead node is marked and left out of the totals", async () => {
  const heard = createInterface({ input: process.stdin });
  console.log("kill");
  await new Promise((done) => heard.once("line", done));
  heard.close();
  await eventually("it is missed", async () => (await texts()).n2[1] === "dead");
  const seen = await texts();
  assert.equal(seen.n0[2], "3 on all 2");
  assert.match(
    await rows.filter({ hasText: "n2" }).locator(".marked").first().getAttribute("class"),
    /failing/,
  );
  assert.match(await page.locator("#figures").textContent(), /Nodes alive2 of 3/);
});

await step("the page fits a phone", async () => {
  await page.setViewportSize({ width: 320, height: 640 });
  await eventually("no flaws", async () => (await flawsOf(page)).length === 0);
});

await step("the console has no errors", async () => assert.deepEqual(complaints, []));
await browser.close();
