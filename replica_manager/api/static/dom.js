// Describes elements with `h`, and updates the page in place with `render`.
//
// Strings become text nodes and are never parsed, so bytes from clients and replicas cannot become markup.
// Nodes that have not changed are not touched, so an update keeps the focus, the selection and the scroll position.

const SVG = "http://www.w3.org/2000/svg";
const described = new WeakMap();
const roots = new Set();

/** Describe an element. `selector` is `tag.class.class`; the attribute `key` identifies an item of a list. */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const { key, ...rest } = attributes;
  return { tag, key, attributes: classes.length ? { class: classes.join(" "), ...rest } : rest, children };
}

/** Make the children of `parent` match the descriptions. `null` and `false` are skipped. */
export function render(parent, ...children) {
  roots.add(parent);
  reconcile(parent, children);
}

/** Remove everything that has been rendered. */
export function clear() {
  for (const root of roots) root.replaceChildren();
}

function reconcile(parent, children) {
  const wanted = children.flat(Infinity).filter((child) => child != null && child !== false && child !== "");
  const keys = keysOf(wanted);
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    const key = described.get(node)?.key;
    if (keys.has(key)) kept.set(key, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [key, child] of keys) {
    const node = kept.get(key) ?? create(parent, child);
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
    update(node, key, child);
  }
}

/** Give each child a unique key: its own or its tag, and a count of the earlier children with the same one. */
function keysOf(children) {
  const counts = new Map();
  return new Map(children.map((child) => {
    const name = `${child.tag}/${child.key}`;
    counts.set(name, (counts.get(name) ?? 0) + 1);
    return [`${name}/${counts.get(name)}`, child];
  }));
}

function create(parent, { tag }) {
  if (!tag) return document.createTextNode("");
  return tag === "svg" || parent.namespaceURI === SVG ? document.createElementNS(SVG, tag) : document.createElement(tag);
}

function update(node, key, child) {
  const former = described.get(node)?.attributes ?? {};
  described.set(node, { key, attributes: child.attributes });
  if (!child.tag) {
    if (node.data !== String(child)) node.data = child;
    return;
  }
  for (const name of Object.keys({ ...former, ...child.attributes })) {
    const value = child.attributes[name];
    if (value === former[name]) continue;
    if (name.startsWith("on")) node[name] = value;
    else if (value == null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  reconcile(node, child.children);
}

export const byId = (id) => document.getElementById(id);
