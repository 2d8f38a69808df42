// Addresses of pages, such as #/groups/web/gamma?find=x. They are fragments, so the node serves one
// file, and nothing in them reaches its log.

/** Returns the parameters that have a value as a query string, without the question mark. */
export const query = (params) =>
  String(
    new URLSearchParams(
      Object.entries(params).filter(
        ([, value]) => value != null && value !== "" && value !== false,
      ),
    ),
  );

/** Returns the address of a page. */
export function address(parts, params = {}) {
  const search = query(params);
  return `#/${parts.map(encodeURIComponent).join("/")}${search && `?${search}`}`;
}

/** Returns the parts and the parameters of an address. */
export function parse(fragment) {
  const [, path, search] = /^#?\/?([^?]*)\??(.*)$/s.exec(fragment);
  const decode = (part) => {
    try {
      return decodeURIComponent(part);
    } catch {
      return part;
    }
  };
  return {
    parts: path.split("/").filter(Boolean).map(decode),
    params: Object.fromEntries(new URLSearchParams(search)),
  };
}

/** Splits GROUP/ID. The id of a unix socket has slashes of its own. */
export function splitBackend(name) {
  const slash = name.indexOf("/");
  return [name.slice(0, slash), name.slice(slash + 1)];
}

/** Returns the address of the page that shows an object, or null if there is none. */
export function addressOf(kind, name) {
  switch (kind) {
    case "backend":
      return address(["groups", ...splitBackend(name)]);
    case "client":
      return address(["requests"], { client: name });
    case "group":
      return address(["groups", name]);
    case "listener":
      return address(["requests"], { listener: name });
    case "node":
      return address(["nodes"]);
    case "shard":
      return address(["shards", name]);
    case "site":
      return address(["sites", name]);
    case "trial":
      return address(["changes"]);
    default:
      return null;
  }
}

/** Changes parameters of the current address without adding to the history of the browser. */
export function remember(changed) {
  const { parts, params } = parse(location.hash);
  history.replaceState(null, "", address(parts, { ...params, ...changed }));
}
