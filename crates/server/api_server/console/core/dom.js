// Describes elements, and updates the document to match. Elements are changed in place, so that focus, selection and
// scroll positions survive a refresh. Strings become text nodes, and are never parsed as markup.

const SVG = "http://www.w3.org/2000/svg";

/** @typedef {{ node: Element | Text, view?: Tag | string }} Rendered */

/** @type {WeakMap<Element, Map<string, Rendered>>} */
const renderedChildren = new WeakMap();

/** @type {() => View} */
let describe = () => null;
let isScheduled = false;

/**
 * Describes an element. Some attributes are special: `key` identifies it among its siblings, `onNAME` is an event
 * handler, `value` sets the value of a control, and `style` is an object.
 * @param {string} selector The element's name and classes, such as "td.number".
 * @param {Tag["attributes"]} [attributes]
 * @param {View[]} children
 * @returns {Tag}
 */
export function h(selector, attributes = {}, ...children) {
  const [name, ...classes] = selector.split(".");
  const allClasses = [...classes, attributes.class].filter(Boolean).join(" ");
  return { name, attributes: { ...attributes, class: allClasses || null }, children };
}

/**
 * Makes `view` the source of the document's content.
 * @param {() => View} view
 */
export function mount(view) {
  describe = view;
  patchChildren(document.body, [describe()]);
}

/** Updates the document before the next frame. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    mount(describe);
  });
}

/**
 * Flattens nested lists. A view without a key is identified by its position, where omitted views count too.
 * @type {(views: View[], path: string, found: Map<string, Tag | string>) => Map<string, Tag | string>}
 */
function identify(views, path, found) {
  views.forEach((view, index) => {
    if (view === null || view === undefined || view === false) return;
    if (Array.isArray(view)) identify(view, `${path}${index}/`, found);
    else if (typeof view !== "object") found.set(`${path}${index}`, String(view));
    else found.set(`${path}${view.name}:${view.attributes.key ?? `#${index}`}`, view);
  });
  return found;
}

/** @type {(parent: Element, views: View[]) => void} */
function patchChildren(parent, views) {
  const wanted = identify(views, "", new Map());
  /** @type {Map<string, Rendered>} */
  const children = renderedChildren.get(parent) ?? new Map();
  renderedChildren.set(parent, children);
  for (const [key, child] of children) {
    if (wanted.has(key)) continue;
    child.node.remove();
    children.delete(key);
  }
  let next = parent.firstChild;
  for (const [key, view] of wanted) {
    const child = children.get(key) ?? { node: create(parent, view) };
    children.set(key, child);
    if (child.node === next) next = next.nextSibling;
    else insert(parent, child.node, next);
    if (child.view !== view) patch(child, view);
  }
}

/** @type {(parent: Element, view: Tag | string) => Element | Text} */
function create(parent, view) {
  if (typeof view === "string") return new Text();
  return document.createElementNS(view.name === "svg" ? SVG : parent.namespaceURI, view.name);
}

/** @type {(parent: Element, node: Node, next: Node | null) => void} */
function insert(parent, node, next) {
  const focused = document.activeElement;
  parent.insertBefore(node, next);
  // A row that moves in a ranking would otherwise lose the focus.
  if (focused instanceof HTMLElement && node.contains(focused)) focused.focus({ preventScroll: true });
}

/** @type {(child: Rendered, view: Tag | string) => void} */
function patch(child, view) {
  const before = typeof child.view === "object" ? child.view.attributes : {};
  child.view = view;
  if (typeof view === "string") {
    child.node.nodeValue = view;
    return;
  }
  const element = /** @type {HTMLElement} */ (child.node);
  patchChildren(element, view.children);
  for (const name of Object.keys({ ...before, ...view.attributes })) {
    const value = view.attributes[name];
    if (name === "key" || value === before[name]) continue;
    if (name === "style") Object.assign(element.style, value);
    else if (name === "value" || name.startsWith("on")) Reflect.set(element, name, value ?? null);
    else if (value === null || value === undefined || value === false) element.removeAttribute(name);
    else element.setAttribute(name, String(value));
  }
}
