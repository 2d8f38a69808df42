// Sends uploads without a pause over HTTP/2: node http2_clients.mjs URL MILLISECONDS. A connection that the server ends is
// replaced. Fails if a request fails, or if no connection was ended.

import { connect, constants } from "node:http2";

const [url, duration] = process.argv.slice(2);
const end = Date.now() + Number(duration);
const CLIENTS = 3;
const failures = new Map();
let served = 0;
let opened = 0;

const fail = (what) => failures.set(what, (failures.get(what) ?? 0) + 1);

function open() {
  opened += 1;
  return connect(url).on("error", (error) => fail(`connection: ${error.code}`));
}

const upload = (session) => new Promise((resolve) => {
  const stream = session.request({ ":method": "POST" });
  let status;
  let broken;
  stream.on("response", (fields) => { status = fields[":status"]; });
  stream.on("error", (error) => { broken = error.code; });
  stream.on("close", () => {
    if (status === 200 && !broken) served += 1;
    // Node has not sent it, because the server was leaving. The next one takes its place.
    else if (stream.rstCode !== constants.NGHTTP2_REFUSED_STREAM) fail(`status ${status}, ${broken}`);
    resolve();
  });
  stream.resume().end("x".repeat(100));
});

async function client() {
  let session = open();
  const uploads = async () => {
    while (Date.now() < end) {
      if (session.closed || session.destroyed) session = open();
      await upload(session);
    }
  };
  await Promise.all(Array.from({ length: 10 }, uploads));
  session.close();
}

await Promise.all(Array.from({ length: CLIENTS }, client));
console.log(`${served} served over ${opened} connections`, failures);
process.exitCode = failures.size > 0 || served === 0 || opened === CLIENTS ? 1 : 0;
