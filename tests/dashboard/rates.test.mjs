// Tests the calculations of the dashboard without a browser; run by node --test.

import assert from "node:assert/strict";
import { test } from "node:test";
import * as rates from "../../src/control-plane/admin/dashboard/rates.js";
import { joined, Past } from "../../src/control-plane/admin/dashboard/past.js";
import * as format from "../../src/control-plane/admin/dashboard/format.js";

const listener = (over) => ({
  name: "web", address: "a:1", requests: {}, faults: {}, connections: 0, connections_total: 0,
  bytes_received: 0, bytes_sent: 0, buckets: [], ...over,
});
const backend = (over) => ({ slot: 1, group: "app", id: "b1", address: "a:1", state: "ready", configured: true, weight: 1, status: "up", ...over });
const answer = (over) => ({
  at_ms: 0, node: { name: "n", uptime_ms: 0, cpu_seconds: 0 }, epoch: { published: 1 }, workers: [], listeners: [],
  groups: [{ name: "app", policy: "random", panics: false }], backends: [], ...over,
});
const later = (over) => answer({ at_ms: 2000, node: { name: "n", uptime_ms: 2000, cpu_seconds: 1 }, ...over });

test("what happened is the difference, over the time between", () => {
  const before = answer({ listeners: [listener({ requests: { 200: 10, 503: 1 }, buckets: [5, 5, 11] })] });
  const now = later({ listeners: [listener({ requests: { 200: 30, 503: 2 }, faults: { queue_full: 4 }, buckets: [5, 5, 11, 100, 101, 21] })] });
  const frame = rates.frame(now, before);
  assert.equal(frame.requests, 10.5);
  assert.deepEqual(frame.codes, [0, 0, 10, 0, 0, 0.5]);
  assert.deepEqual(frame.faults, [["queue_full", 2]]);
  assert.deepEqual(frame.buckets, [100, 101, 21]);
  assert.equal(frame.p50, 100.5);
});

test("the first answer, a node that began anew and a clock that went back tell nothing", () => {
  assert.equal(rates.frame(later({}), null), null);
  assert.equal(rates.frame(answer({ at_ms: 9000 }), later({})), null);
  assert.equal(rates.frame(answer({}), later({})), null);
});

test("one listener can be looked at alone", () => {
  const two = (first, second) => [listener({ requests: { 200: first } }), listener({ name: "other", requests: { 200: second } })];
  const frame = rates.frame(later({ listeners: two(2, 200) }), answer({ listeners: two(0, 0) }), "web");
  assert.equal(frame.requests, 1);
});

test("percentiles are of all listeners together and exact to a bucket", () => {
  const buckets = rates.add([[1, 1, 90, 50, 51, 9], [1, 1, 0, 1000, 1015, 1]]);
  assert.deepEqual(buckets, [1, 1, 90, 50, 51, 9, 1000, 1015, 1]);
  assert.equal(rates.quantile(buckets, 0.5), 1);
  assert.equal(rates.quantile(buckets, 0.9), 1);
  assert.equal(rates.quantile(buckets, 0.99), 50.5);
  assert.equal(rates.quantile(buckets, 0.999), 1007.5);
  assert.equal(rates.quantile([], 0.5), null);
});

test("requests and failures of a site are rates, and a site without hosts has all others", () => {
  const site = (over) => ({ name: "shop", hosts: [], listeners: ["http", "https"], leads_to: ["blue"], requests: 0, failures: 0, ...over });
  const [found] = rates.sites(later({ sites: [site({ requests: 20, failures: 4 })] }), answer({ sites: [site()] }));
  assert.deepEqual([found.requests, found.failures, found.hosts, found.listeners], [10, 2, "all others", "http, https"]);
  assert.equal(rates.sites(later({ sites: [site()] }), answer({}))[0].requests, null, "it was not shown before");
});

test("a slot that changed hands is somebody new", () => {
  const before = answer({ backends: [backend({ id: "old", requests: { 200: 5000 } })] });
  const [found] = rates.backends(later({ backends: [backend({ requests: { 200: 4 } })] }), before);
  assert.equal(found.requests, null);
  const [same] = rates.backends(later({ backends: [backend({ requests: { 200: 5004 }, id: "old" })] }), before);
  assert.equal(same.requests, 2);
});

test("failing is a share of what was asked, and never more than all", () => {
  const before = answer({ backends: [backend({})] });
  const [found] = rates.backends(later({ backends: [backend({ requests: { 200: 1, 500: 3 }, faults: { reset: 3 }, response_ms: { count: 4, mean: 0.1 } })] }), before);
  assert.equal(found.share, 1);
  assert.equal(found.mean, 100);
  assert.equal(found.failures, 3);
});

test("whom a worker ejected is down, whatever the control thread thinks", () => {
  const [found] = rates.backends(answer({ backends: [backend({ ejected: true })] }), null);
  assert.equal(found.state, "down");
});

test("groups add up", () => {
  const before = answer({ backends: [backend({}), backend({ slot: 2, id: "b2" })] });
  const now = later({ backends: [backend({ requests: { 200: 2 } }), backend({ slot: 2, id: "b2", requests: { 200: 6 }, status: "down" })] });
  const [group] = rates.groups(now, rates.backends(now, before));
  assert.deepEqual([group.whole, group.up, group.requests, group.share], [2, 1, 4, 1]);
});

test("imbalance is the busiest worker over the mean", () => {
  const workers = (first, second) => [first, second].map((requests, worker) => ({ worker, requests, turns: 0, completions: 0, connections_total: 0, buffer_starved: 0, log_dropped: 0 }));
  const found = rates.node(later({ workers: workers(30, 10) }), answer({ workers: workers(0, 0) }));
  assert.equal(found.imbalance, 1.5);
});

test("a node of the cluster is behind where one of its workers is", () => {
  const node = (over, reported) => ({ node: "n0", this: false, standing: "alive", heard_ms: null, ...over, reported: { phase: "serving", epoch: 7, adopted: 7, workers: [7, 7], ...reported } });
  const rows = rates.members({ cluster: [
    node({ this: true }), node({ node: "n1", heard_ms: 120 }, { adopted: 6, workers: [7, 6] }),
    node({ node: "n2", standing: "dead" }, { epoch: 9, adopted: 3, workers: [3, 3] }), { node: "n3", this: false, standing: "suspect", reported: null },
  ] });
  assert.deepEqual(rows.map((row) => [row.name, row.mine, row.epoch, row.late, row.behind]),
    [["n0", true, 7, 0, false], ["n1", false, 6, 1, true], ["n2", false, 3, 2, false], ["n3", false, null, 0, false]]);
  assert.equal(rows[1].heard, 120);
  assert.deepEqual(rates.members({ cluster: [node({ this: true, address: null })] }), [], "without a cluster");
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
  assert.equal(format.span(61_000), "1 min");
});

const told = (at, seconds) => ({ at, interval: 5, now: {}, history: { at: seconds, samples: seconds.map((cpu) => ({ cpu })) } });

test("samples are joined by time, once each, and old ones leave", () => {
  const known = joined([], told(0, [5, 10, 15]).history, 0);
  const more = joined(known, told(0, [10, 15, 20]).history, 10);
  assert.deepEqual(more, [{ cpu: 10, at: 10 }, { cpu: 15, at: 15 }, { cpu: 20, at: 20 }]);
});

test("the past is asked for once in whole, then only what is new, and not more often than there is something", async () => {
  const asked = [];
  const answers = [told(1000, [700, 990, 995, 1000]), told(1005, [995, 1000, 1005]), told(1010, [100, 1010])];
  const past = new Past(async (seconds) => {
    asked.push(seconds);
    return answers[asked.length - 1];
  }, 300);
  assert.equal(await past.follow(0), true);
  assert.equal(await past.follow(4999), false);
  assert.equal(await past.follow(5000), true);
  assert.deepEqual(asked, [300, 25]);
  // 700 is now outside the time range. An undefined point separates samples that are far apart.
  assert.deepEqual(past.points().map((point) => point?.at), [990, 995, 1000, 1005]);
  past.look(3600);
  assert.equal(await past.follow(5001), true);
  assert.equal(asked[2], 3600);
  assert.deepEqual(past.points().map((point) => point?.at), [100, undefined, 1010]);
  past.look(300);
  assert.equal(await past.follow(5002), false, "less is known already");
  assert.deepEqual(past.points().map((point) => point?.at), [1010]);
});

test("trouble comes first, whatever the number of backends", () => {
  const many = Array.from({ length: 40 }, (_, slot) => backend({ slot, id: `b${slot}`, status: slot < 5 ? "down" : "up", reason: slot < 5 ? "refused" : "" }));
  const now = later({ backends: many });
  const rows = rates.backends(now, null);
  assert.equal(rows.toSorted((a, b) => a.rank - b.rank)[4].name, "b4");
  const node = { ...now.node, config: "weir.toml", config_ignored: true, certificate_troubles: ["a.pem expires"] };
  const page = { node, workers: [{ state: "running" }], store: null };
  const cluster = [{ name: "n2", standing: "dead" }, { name: "n3", standing: "alive", behind: true, late: 1 }];
  const found = rates.problems(rows, rates.groups(now, rows), cluster, page).map(({ text }) => text);
  assert.deepEqual(found, [
    "group app: 5 of 40 backends down: b0 (refused), b1 (refused), b2 (refused) and 2 more",
    "a.pem expires",
    "node n2 is dead",
    "node n3 serves an older epoch on 1 of its workers",
    "weir.toml has changed but is ignored, because [store] is in use; to apply it: weir ctl apply weir.toml",
  ]);
  assert.deepEqual(rates.problems([], [], [], { ...page, node: { ...node, config_ignored: false, certificate_troubles: [] } }), []);
});

test("listeners show where they lead", () => {
  const web = (over) => listener({ live: true, leads_to: ["app", "shard s"], ...over });
  const [found] = rates.listeners(later({ listeners: [web({ requests: { 200: 8 } })] }), answer({ listeners: [web({})] }));
  assert.deepEqual([found.leadsTo, found.requests], ["app, shard s", 4]);
});
