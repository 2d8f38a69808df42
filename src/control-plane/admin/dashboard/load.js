// The load of workers and the state of nodes, from responses of /v1/status. Pure functions, tested
// without a browser.

/** Returns the rates of this node and of each worker between two responses; null where unknown. */
export function nodeLoad(now, before) {
  const seconds =
    before && now.node.pid === before.node.pid ? (now.at_ms - before.at_ms) / 1000 : 0;
  const growth = (is, was) => (seconds > 0 && is >= was ? (is - was) / seconds : null);
  const workers = now.workers.map((worker, index) => {
    const rate = (name) => growth(worker[name], before?.workers[index]?.[name]);
    return {
      ...worker,
      requests: rate("requests"),
      batch: rate("turns") > 0 ? rate("completions") / rate("turns") : null,
      starved: rate("buffer_starved"),
    };
  });
  const all = workers.reduce((sum, worker) => sum + worker.requests, 0);
  return {
    workers: workers.map((worker) => ({
      ...worker,
      share: all > 0 ? worker.requests / all : null,
    })),
    cpu: growth(now.node.cpu_seconds, before?.node.cpu_seconds),
  };
}

/** Returns the nodes of the cluster, and how many workers of each are behind the newest epoch. */
export function members(cluster) {
  const alive = cluster.filter((node) => node.reported && node.standing === "alive");
  const newest = Math.max(0, ...alive.map((node) => node.reported.epoch));
  return cluster.map((node) => {
    const workers = node.reported?.workers ?? [];
    return {
      ...node,
      workers,
      late: node.standing === "alive" ? workers.filter((epoch) => epoch < newest).length : 0,
    };
  });
}
