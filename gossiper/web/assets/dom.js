// Creates elements, and updates the document in place. Data from nodes is always inserted as text, never as markup.

const $ = (id) => document.getElementById(id);
// Content is a string, a node, or a nested array of those. False and empty entries are skipped.
const flatten = (content) => [content].flat(Infinity).filter(Boolean);

function createElement(tag, content = "", className = "") {
  const element = document.createElement(tag);
  element.append(...flatten(content));
  if (className) element.className = className;
  return element;
}

function createSvgElement(tag, attributes) {
  const element = document.createElementNS($("svg-namespace").namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

// A value must not change the direction of the text around it. These characters end an inline isolate, but not a block.
const ISOLATE_BREAKERS = /[\u2066-\u2069\u2029\x1c-\x1e\x85]/;
const isolate = (value) => createElement("bdi", value, ISOLATE_BREAKERS.test(value) ? "block" : "");
// A template tag that isolates each value, as in phrase`published ${value}`.
const phrase = (parts, ...values) => parts.map((part, index) => [part, index < values.length && toContent(values[index])]);
const toContent = (value) => typeof value === "object" ? value : isolate(String(value));
const joinContent = (items, separator) => items.map((item, index) => [index > 0 && separator, item]);

// A key identifies an element among its siblings from one update to the next.
function withKey(key, element) {
  element.dataset.key = key;
  return element;
}

// Makes `parent` show `content`. Existing nodes are changed instead of replaced, so that selected text stays selected.
function render(parent, ...content) {
  const identify = (node) => `${node.nodeName} ${node.dataset?.key}`, existing = new Map();
  for (const node of parent.childNodes) existing.set(identify(node), [...existing.get(identify(node)) ?? [], node]);
  arrange(parent, flatten(content).map((item) => {
    const wanted = typeof item === "string" ? new Text(item) : item, node = existing.get(identify(wanted))?.shift();
    if (node && !node.isEqualNode(wanted)) (node instanceof Text ? updateText : updateElement)(node, wanted);
    return node ?? wanted;
  }));
}

function updateText(node, { data }) {
  const old = node.data, shared = Math.min(old.length, data.length);
  let start = 0, end = 0;
  while (start < shared && old[start] === data[start]) start++;
  while (start + end < shared && old.at(-1 - end) === data.at(-1 - end)) end++;
  node.replaceData(start, old.length - start - end, data.slice(start, data.length - end));
}

function updateElement(element, wanted) {
  for (const name of element.getAttributeNames()) if (!wanted.hasAttribute(name)) element.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (element.getAttribute(name) !== value) element.setAttribute(name, value);
  render(element, ...wanted.childNodes);
}

// Makes `nodes` the children of `parent`. A move would clear the focus or the selection, so the node with it stays put.
function arrange(parent, nodes) {
  const wanted = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!wanted.has(node)) node.remove();
  if (nodes.every((node, index) => node === parent.childNodes[index])) return;
  const inUse = [getSelection().anchorNode, document.activeElement];
  const fixed = nodes.find((node) => inUse.some((used) => node.contains(used)));
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === fixed || node === next) next = node.nextSibling; else parent.insertBefore(node, next);
  }
}
