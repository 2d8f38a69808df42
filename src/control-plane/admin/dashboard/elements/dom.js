// Creates elements without parsing HTML: external data is only ever inserted as text.

const SVG = "http://www.w3.org/2000/svg";

/** The event handlers that `patch` carries over. */
const HANDLERS = ["onclick"];

export const byId = (id) => document.getElementById(id);

/** Creates an element with attributes and children. */
export function el(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** Creates an SVG element. */
export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS(SVG, tag), attributes, children);
}

const present = (children) =>
  children.flat(Infinity).filter((child) => child != null && child !== false && child !== "");

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element[name] = value;
    else if (value !== false && value != null)
      set(element, name, value === true ? "" : String(value));
  }
  element.append(...present(children));
  return element;
}

/** Sets an attribute if it differs. */
export function set(element, name, value) {
  if (element.getAttribute(name) === value) return;
  // The content security policy forbids the attribute, but not the property.
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

/**
 * Gives an element these children by changing only what differs, so that the focus, a selection and
 * animations survive. A child with `data-key` stays the same element wherever it moves.
 */
export function patch(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(
    parent,
    present(children).map((child) => (child instanceof Node ? child : new Text(child))),
  );
  if (focused !== document.activeElement && focused?.isConnected)
    focused.focus({ preventScroll: true });
}

const keyOf = (node) => node.dataset?.key;

function patchChildren(parent, children) {
  const keyed = new Map([...parent.children].filter(keyOf).map((child) => [keyOf(child), child]));
  const wanted = new Set(children.map(keyOf));
  for (const [key, child] of keyed) if (!wanted.has(key)) child.remove();
  let next = parent.firstChild;
  for (const fresh of children) {
    const known = keyOf(fresh) ? keyed.get(keyOf(fresh)) : next;
    keyed.delete(keyOf(fresh));
    const fits = known?.nodeName === fresh.nodeName && keyOf(known) === keyOf(fresh);
    if (fits && known === next) next = next.nextSibling;
    else parent.insertBefore(fits ? known : fresh, next);
    if (fits && known !== fresh) patchNode(known, fresh);
  }
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function patchNode(known, fresh) {
  if (known instanceof Text) {
    if (known.data !== fresh.data) known.data = fresh.data;
    return;
  }
  for (const name of known.getAttributeNames())
    if (!fresh.hasAttribute(name)) known.removeAttribute(name);
  for (const name of fresh.getAttributeNames()) set(known, name, fresh.getAttribute(name));
  for (const name of HANDLERS) known[name] = fresh[name];
  patchChildren(known, [...fresh.childNodes]);
}

export function button(text, action, attributes = {}) {
  return el("button", { type: "button", onclick: action, ...attributes }, text);
}

/** Creates a labelled select; `options` are texts or [value, text]. */
export function choice(label, name, options, chosen) {
  const each = options.map((option) => {
    const [value, text] = Array.isArray(option) ? option : [option, option];
    return el("option", { value, selected: value === chosen }, text);
  });
  return el("label", {}, el("span", {}, label), el("select", { name }, each));
}

/** Creates a labelled text input. */
export function line(label, name, attributes = {}) {
  return el(
    "label",
    {},
    el("span", {}, label),
    el("input", { name, autocomplete: "off", spellcheck: "false", ...attributes }),
  );
}

/** Announces a text to screen readers. */
export function say(text) {
  const place = byId("said");
  place.append(el("p", {}, text));
  while (place.childElementCount > 5) place.firstChild.remove();
}
