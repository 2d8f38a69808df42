// Tests the calculations of the dashboard without a browser; run by node --test.

import assert from "node:assert/strict";
import { test } from "node:test";
import { address, addressOf, parse } from "../../../src/control-plane/admin/dashboard/address.js";
import { questionOf } from "../../../src/control-plane/admin/dashboard/pages/explain.js";
import * as format from "../../../src/control-plane/admin/dashboard/format.js";
import { layout } from "../../../src/control-plane/admin/dashboard/charts/layout.js";
import { members, nodeLoad } from "../../../src/control-plane/admin/dashboard/load.js";
import { joined, Past } from "../../../src/control-plane/admin/dashboard/charts/past.js";
import {
  linear,
  logarithmic,
  times,
} from "../../../src/control-plane/admin/dashboard/charts/scale.js";

test("any name survives an address", () => {
  const parts = ["groups", "a?b#c", "unix:/run/%.sock"];
  assert.deepEqual(parse(address(parts, { find: "a&b=c", empty: "" })), {
    parts,
    params: { find: "a&b=c" },
  });
  assert.deepEqual(parse(addressOf("backend", "app/unix:/a")).parts, ["groups", "app", "unix:/a"]);
  assert.deepEqual(parse("#/sites/%").parts, ["sites", "%"]);
  assert.deepEqual(parse("").parts, []);
});

/** Returns a map in which every other site reaches the groups through a shard rule. */
function mapOf(sites, rateOf) {
  const boxes = [];
  const links = [];
  const add = (kind, name) =>
    boxes.push({ kind, name, note: boxes.length % 3 === 0 ? "down" : null }) - 1;
  const listener = add("listener", "web");
  const rule = add("shard", "rule");
  for (let site = 0; site < sites; site += 1) {
    const path = [
      listener,
      add("site", `s${site}`),
      ...(site % 2 ? [rule] : []),
      add("group", `g${site}`),
      add("backend", `b${site}`),
    ];
    path.slice(1).forEach((to, index) => {
      links.push({ from: path[index], to, requests: rateOf(site) });
    });
  }
  return { boxes, links };
}

test("boxes of the map overlap neither each other nor a ribbon, whatever the rates", () => {
  for (const sites of [1, 2, 13]) {
    for (const rateOf of [() => 0, () => 0.1, (site) => 10 ** site]) {
      const { height, boxes, ribbons } = layout(mapOf(sites, rateOf), 1200);
      const lanes = ribbons.flatMap(({ points, thickness }) =>
        points.length > 2 ? [{ x: points[1][0], y: points[1][1], height: thickness }] : [],
      );
      const all = [...boxes, ...lanes];
      for (const a of all) {
        assert.ok(
          a.y >= -0.01 && a.y + a.height <= height + 0.01 && a.x + (a.width ?? 0) <= 1200.01,
          JSON.stringify(a),
        );
        assert.ok(
          all.every(
            (b) => a === b || a.x !== b.x || a.y + a.height <= b.y || b.y + b.height <= a.y,
          ),
          JSON.stringify(a),
        );
      }
    }
  }
});

test("ribbons are as thick as their rates, and the order of boxes does not depend on them", () => {
  const placed = layout(
    mapOf(3, (site) => [100, 300, 0][site]),
    1200,
  );
  const [first, second, third] = placed.ribbons
    .filter(({ link }) => link.from === 0)
    .map(({ thickness }) => thickness);
  assert.ok(Math.abs(second / first - 3) < 1e-9 && third === 0);
  const names = ({ boxes }) => boxes.map(({ box }) => box.name);
  assert.deepEqual(
    names(
      layout(
        mapOf(3, (site) => [5, 0, 900][site]),
        1200,
      ),
    ),
    names(placed),
  );
  assert.deepEqual(layout({ boxes: [], links: [] }, 1200).boxes, []);
});

test("axes have round ticks that include the values", () => {
  assert.deepEqual(linear(130).ticks, [0, 50, 100, 150]);
  assert.deepEqual(linear(4).ticks, [0, 1, 2, 3, 4]);
  assert.deepEqual(logarithmic(450, 12_000).ticks, [100, 1000, 10_000, 100_000]);
  assert.equal(logarithmic(100, 10_000).share(1000), 0.5);
  assert.deepEqual(times(1010, 1310, 6).ticks, [1020, 1080, 1140, 1200, 1260]);
});

test("a URL is explained as it was typed", () => {
  const form = { method: "GET", listener: "", client: "", body: "", headers: "A: 1\n\nA: 2" };
  const { scheme, host, path, headers } = questionOf({
    ...form,
    url: " HTTPS://a.example:8443/x/../y?z#part",
  });
  assert.deepEqual(
    [scheme, host, path, headers],
    ["https", "a.example:8443", "/x/../y?z", { A: ["1", "2"] }],
  );
  assert.equal(questionOf({ ...form, url: "a.example?z" }).path, "/?z");
  assert.throws(() => questionOf({ ...form, url: "/", headers: "no colon" }), /Name: value/);
});

test("the load of workers is the growth of their counters, unless the process has changed", () => {
  const status = (pid, at, ...counts) => ({
    at_ms: at,
    node: { pid, cpu_seconds: at / 2000 },
    workers: counts.map((requests) => ({ requests })),
  });
  const { workers, cpu } = nodeLoad(status(1, 2000, 40, 20), status(1, 0, 10, 10));
  assert.deepEqual([workers.map((worker) => worker.share), cpu], [[0.75, 0.25], 0.5]);
  assert.equal(nodeLoad(status(2, 2000, 40), status(1, 0, 10)).workers[0].share, null);
});

test("a node is behind if it is alive and one of its workers is", () => {
  const node = (standing, epoch, workers) => ({ standing, reported: { epoch, workers } });
  const rows = members([
    node("alive", 7, [7, 7]),
    node("alive", 7, [7, 6]),
    node("dead", 9, [3, 3]),
    { standing: "suspect", reported: null },
  ]);
  assert.deepEqual(
    rows.map((row) => row.late),
    [0, 1, 0, 0],
  );
});

test("figures have three digits and a unit", () => {
  assert.equal(format.time(950), "950 \u00b5s");
  assert.equal(format.time(12345), "12.3 ms");
  assert.equal(format.time(null), "\u2013");
  assert.equal(format.count(12345), "12.3 k");
  assert.equal(format.count(1234567), "1.23 M");
  assert.equal(format.count(7), "7");
  assert.equal(format.count(999.7), "1000");
  assert.equal(format.bytes(1536), "1.50 KiB");
  assert.equal(format.percent(0.5), "50.0 %");
  assert.equal(format.percent(0.00001), "<0.01 %");
  assert.deepEqual(["10.0 ms", "1.00 s", "2.50", "100 ms", "0.05"].map(format.rounded), [
    "10 ms",
    "1 s",
    "2.5",
    "100 ms",
    "0.05",
  ]);
  assert.equal(format.span(61_000), "1 min");
});

const told = (at, seconds) => ({
  at,
  interval: 5,
  samples: seconds.map((second) => ({ at: second })),
});

test("samples are joined by time, once each, and old ones leave", () => {
  const known = joined([], told(0, [5, 10, 15]).samples, 0);
  assert.deepEqual(joined(known, told(0, [10, 15, 20]).samples, 10), told(0, [10, 15, 20]).samples);
});

test("the past is fetched once in full, then only when there are new samples", async () => {
  const asked = [];
  const answers = [
    told(1000, [700, 990, 995, 1000]),
    told(1005, [995, 1000, 1005]),
    told(1010, [100, 1010]),
  ];
  const past = new Past(async (seconds) => {
    asked.push(seconds);
    return answers[asked.length - 1];
  }, 300);
  assert.equal(await past.follow(0), true);
  assert.equal(await past.follow(4999), false);
  assert.equal(await past.follow(5000), true);
  assert.deepEqual(asked, [300, 25]);
  // 700 is now outside the time range. An undefined point separates samples that are far apart.
  assert.deepEqual(
    past.points().map((point) => point?.at),
    [990, 995, 1000, 1005],
  );
  past.look(3600);
  assert.equal(await past.follow(5001), true);
  assert.equal(asked[2], 3600);
  assert.deepEqual(
    past.points().map((point) => point?.at),
    [100, undefined, 1010],
  );
  past.look(300);
  assert.deepEqual(
    past.points().map((point) => point?.at),
    [1010],
  );
});
