// What needs attention: the list of the node, unchanged and in its order.

import { address, addressOf } from "../address.js";
import { button, el, patch } from "./dom.js";
import { marked } from "./parts.js";

export const HEALTH_OF = { critical: "failing", warning: "degraded", notice: "notable" };

/** Number of lines that are shown at first, so that the map stays on the first screen. */
const LINES = 4;

/** Returns the address of the page that says more about an item, or null. */
function addressOfItem({ kind, subject }) {
  if (subject) return addressOf(subject.type, subject.name);
  if (kind.startsWith("site")) return address(["sites"], { health: "trouble" });
  if (/^(backend|breaker|group)/.test(kind)) return address(["groups"], { health: "trouble" });
  return kind.startsWith("request") || kind.startsWith("client") ? address(["requests"]) : null;
}

export class Attention {
  constructor() {
    this.node = el("section", { id: "attention", class: "card", "aria-label": "Needs attention" });
    this.isOpen = false;
  }

  show(items) {
    const isLong = items.length > LINES + 1;
    const shown = isLong && !this.isOpen ? items.slice(0, LINES) : items;
    const toggle = () => {
      this.isOpen = !this.isOpen;
      this.show(items);
    };
    patch(
      this.node,
      items.length === 0
        ? el("p", {}, marked("good", "Nothing needs attention"))
        : el("ul", {}, shown.map(lineOf)),
      isLong &&
        el(
          "p",
          {},
          button(this.isOpen ? "Show fewer" : `Show ${items.length - LINES} more`, toggle, {
            class: "text",
            "aria-expanded": String(this.isOpen),
          }),
        ),
    );
  }
}

function lineOf(item) {
  const href = addressOfItem(item);
  const health = HEALTH_OF[item.severity];
  return el(
    "li",
    { "data-key": JSON.stringify([item.kind, item.subject]), class: health },
    marked(health, item.severity),
    el(href ? "a" : "span", { class: "what", href }, item.text),
    el(item.advice.startsWith("weir ") ? "code" : "span", { class: "advice" }, item.advice),
  );
}
