// Builds and updates elements. Strings always become text nodes; nothing in the console parses markup.

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {(Child | Child[])[]} Children */
/** @typedef {Record<string, string | number | boolean | undefined | ((event: Event) => unknown)>} Attributes */

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {Children} children
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  fill(element, attributes, children);
  return element;
}

/** @type {(tag: keyof SVGElementTagNameMap, attributes: Attributes, ...children: Children) => SVGElement} */
export function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  fill(element, attributes, children);
  return element;
}

/**
 * Replaces the children of an element. Matching nodes are updated in place, which keeps focus, selection and scroll
 * position. Nodes match by `data-key`, or else by position. Of their handlers, only `onclick` is updated.
 * @type {(parent: Element, ...children: Children) => void}
 */
export function render(parent, ...children) {
  const existing = new Map([...parent.childNodes].map((node, index) => [identity(node, index), node]));
  const next = toNodes(children).map((wanted, index) => {
    const id = identity(wanted, index);
    const node = existing.get(id);
    existing.delete(id);
    return node ? update(node, wanted) : wanted;
  });
  for (const node of existing.values()) node.remove();
  next.forEach((node, index) => {
    const occupant = parent.childNodes[index] ?? null;
    if (occupant !== node) parent.insertBefore(node, occupant);
  });
}

/** @type {(node: Node, index: number) => string} */
function identity(node, index) {
  const key = node instanceof Element ? node.getAttribute("data-key") : null;
  return `${node.nodeName} ${key ?? index}`;
}

/** @type {(node: Node, wanted: Node) => Node} */
function update(node, wanted) {
  if (node instanceof HTMLElement && wanted instanceof HTMLElement) node.onclick = wanted.onclick;
  if (node instanceof Element && wanted instanceof Element) {
    for (const name of node.getAttributeNames()) {
      if (!wanted.hasAttribute(name)) node.removeAttribute(name);
    }
    for (const { name, value } of wanted.attributes) {
      if (node.getAttribute(name) !== value) node.setAttribute(name, value);
    }
    render(node, [...wanted.childNodes]);
  } else if (node.nodeValue !== wanted.nodeValue) {
    node.nodeValue = wanted.nodeValue;
  }
  return node;
}

/** @type {(element: Element, attributes: Attributes, children: Children) => void} */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") Object.assign(element, { [name]: value });
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...toNodes(children));
}

/**
 * An omitted child becomes an empty text node, so that its siblings keep their positions.
 * @param {Children} children
 */
function toNodes(children) {
  return children.flat().map((child) => (child instanceof Node ? child : new Text(child || "")));
}
