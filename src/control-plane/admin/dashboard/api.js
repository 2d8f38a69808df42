// Client of the node's API. A login returns the secret of a session, which is kept for this tab and
// sent in a header. It is not a cookie, because browsers send cookies to every port of a host, and
// so to other users' servers.

const PATIENCE_MS = 40_000;
const SESSION = "weir-session";

const bearer = (secret) => ({ Authorization: `Bearer ${secret}` });

/** An error response of the API. */
export class Refused extends Error {
  constructor(status, body) {
    super(body?.detail ?? `the node returned status ${status}`);
    this.status = status;
    this.errors = body?.errors ?? [];
  }
}

/** Starts a session with the token or the code of a link; returns whether it was accepted. */
export async function logIn(secret) {
  const answer = await fetch("/login", { method: "POST", headers: bearer(secret), signal: AbortSignal.timeout(PATIENCE_MS) });
  if (answer.ok) sessionStorage.setItem(SESSION, (await answer.json()).session);
  return answer.ok;
}

/** Starts a session if the page was opened by a login link, whose code is valid once. */
export async function logInByLink() {
  const code = /^#code=(\w+)$/.exec(location.hash);
  if (!code) return;
  history.replaceState(null, "", location.pathname);
  await logIn(code[1]).catch(() => false);
}

/** Sends a request; returns the JSON of the response, or throws. */
export async function ask(method, path, body, headers = {}) {
  const session = sessionStorage.getItem(SESSION);
  const answer = await fetch(path, {
    method,
    cache: "no-store",
    credentials: "omit",
    signal: AbortSignal.timeout(PATIENCE_MS),
    headers: {
      ...(session === null ? {} : bearer(session)),
      ...(body === undefined ? {} : { "Content-Type": "application/json" }),
      ...headers,
    },
    body: body === undefined ? undefined : JSON.stringify(body),
  });
  const text = await answer.text();
  let json = null;
  try {
    json = JSON.parse(text);
  } catch {
    // Without a JSON body only the status is reported.
  }
  if (!answer.ok || json === null) throw new Refused(answer.status, json);
  return json;
}

/** Fetches all live figures, with the latencies of the backends in `slots` and the sites that contain `find`. */
export const status = (slots, find) =>
  ask("GET", `/v1/status?backends&sites=${encodeURIComponent(find)}${slots.length ? `&latency=${slots.join(",")}` : ""}`);

/** Fetches the health details of one backend. */
export async function backend(group, name) {
  const path = `/v1/backends/${encodeURIComponent(name)}?group=${encodeURIComponent(group)}`;
  return (await ask("GET", path)).items;
}

/** Fetches the history of the node or backend for which `isIt` returns true. */
async function past(kind, { node = "", group = "", backend = "" }, seconds, isIt) {
  const asked = new URLSearchParams({ node, group, backend, seconds: String(Math.min(3600, seconds)) });
  const page = await ask("GET", `/v1/monitor?${asked}`);
  const part = page[kind].find(isIt);
  return part && { at: page.at, interval: page.interval, now: part, history: part.history };
}

export const pastOfNode = (node) => (seconds) => past("nodes", { node }, seconds, () => true);
export const pastOfBackend = ({ group, name, address }) => (seconds) =>
  past("backends", { group, backend: name }, seconds, (part) => part.address === address);

/** Returns what the operations would change. */
export const plan = (operations) => ask("POST", "/v1/plan", { operations });

/**
 * Applies the operations unless the configuration changed since `epoch`; waits for every worker.
 * With `trial`, a duration, only a share of the clients gets them at first.
 */
export const apply = (operations, epoch, trial) =>
  ask("POST", `/v1/transaction?wait=node${trial ? `&trial=${trial}` : ""}`, { operations }, { "If-Match": `"${epoch}"` });

/** Ends the trial; `verb` is "accept" or "revert". */
export const endTrial = (verb) => ask("POST", `/v1/trial/${verb}?wait=node`);
