// Tables. A column is {title, help, kind, sort, show(row)}: `kind` has the classes of its cells.

import { query } from "../address.js";
import { ask } from "../api.js";
import { button, el, patch } from "./dom.js";
import { whole } from "../format.js";

/** Creates a table, or the text `empty` if there are no rows. `head(column)` creates a heading. */
export function table(columns, rows, { empty, key = () => null, head = heading } = {}) {
  if (rows.length === 0) return el("p", { class: "empty" }, empty);
  const line = (row) =>
    el(
      "tr",
      { "data-key": key(row) },
      columns.map((column) => el("td", { class: column.kind }, column.show(row))),
    );
  return el(
    "div",
    { class: "sheet" },
    el(
      "table",
      {},
      el(
        "thead",
        {},
        el(
          "tr",
          {},
          columns.map((column) => head(column)),
        ),
      ),
      el("tbody", {}, rows.map(line)),
    ),
  );
}

function heading(column, content = column.title, more = {}) {
  return el("th", { scope: "col", class: column.kind, title: column.help, ...more }, content);
}

/**
 * One page of a list that the node searches, sorts and pages, so that its length does not matter.
 */
export class PagedTable {
  /** `list` is a list of /v1/traffic; `changed` is called when another page is wanted. */
  constructor(list, columns, { rows, empty }, changed) {
    Object.assign(this, { list, columns, limit: rows, empty, changed });
    this.order = { sort: "health", reverse: false };
    this.offset = 0;
    this.node = el("div");
  }

  /** Fetches the page; other conditions than before begin at the first. */
  load(conditions) {
    if (query(conditions) !== this.conditions) this.offset = 0;
    this.conditions = query(conditions);
    return ask(
      "GET",
      `/v1/traffic/${this.list}?` +
        query({ ...conditions, ...this.order, offset: this.offset, limit: this.limit }),
    );
  }

  show({ rows, found, offset }) {
    this.offset = offset;
    const key = (row) => `${row.name} ${row.address ?? ""}`;
    // `aria-disabled`, because a disabled button would lose the focus.
    const turn = (text, to) => {
      const isOff = to < 0 || to >= found;
      return button(text, () => isOff || this.turn(to), { "aria-disabled": String(isOff) });
    };
    patch(
      this.node,
      table(this.columns, rows, { empty: this.empty, key, head: (column) => this.head(column) }),
      found > this.limit &&
        el(
          "nav",
          { class: "pager", "aria-label": `Pages of ${this.list}` },
          el(
            "span",
            { class: "quiet" },
            `${whole(offset + 1)} to ${whole(offset + rows.length)} of ${whole(found)}`,
          ),
          turn("Previous", offset - this.limit),
          turn("Next", offset + this.limit),
        ),
    );
  }

  head(column) {
    if (!column.sort) return heading(column);
    const { sort, reverse } = this.order;
    const rises = ["name", "health"].includes(sort) !== reverse;
    const sortBy = () => {
      this.order = {
        sort: column.sort,
        reverse: this.order.sort === column.sort && !this.order.reverse,
      };
      this.turn(0);
    };
    return heading(column, button(column.title, sortBy, { class: "text" }), {
      "aria-sort": sort === column.sort && (rises ? "ascending" : "descending"),
    });
  }

  turn(offset) {
    this.offset = offset;
    this.changed();
  }
}
