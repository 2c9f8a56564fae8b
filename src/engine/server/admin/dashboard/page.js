// Helpers for all pages: elements, numbers in readable form, and requests to this node.

/// Makes an element. Strings among `children` always become plain text: no function here parses HTML.
export function el(name, props = {}, ...children) {
  const svg = ["svg", "path", "polyline", "rect", "line"].includes(name);
  const element = svg ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(props)) {
    if (key.startsWith("on")) element[key] = value;
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...children.flat(9).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/// Changes `current` into `next`, touching only what differs: focus, selection and scrolling stay.
export function morph(current, next) {
  if (current.nodeName !== next.nodeName || current.nodeType !== next.nodeType) return current.replaceWith(next);
  if (current.nodeType !== Node.ELEMENT_NODE) {
    if (current.data !== next.data) current.data = next.data;
    return;
  }
  for (const { name } of [...current.attributes]) if (!next.hasAttribute(name)) current.removeAttribute(name);
  for (const { name, value } of next.attributes) if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  for (const event of ["onclick", "onsubmit", "onchange"]) current[event] = next[event];
  const [oldChildren, newChildren] = [[...current.childNodes], [...next.childNodes]];
  newChildren.forEach((child, at) => (oldChildren[at] ? morph(oldChildren[at], child) : current.append(child)));
  oldChildren.slice(newChildren.length).forEach((child) => child.remove());
}

/// Updates the content of a page in place.
export const show = (...children) =>
  morph(document.getElementById("main"), el("main", { id: "main", tabindex: "-1" }, ...children));

/// Replaces the content of a page.
export const replace = (...children) => document.getElementById("main").replaceChildren(...children.flat(9).filter(Boolean));

/// Names of protocols and operations for users.
export const PROTOCOLS = {
  native: "quorate", zk: "ZooKeeper", etcd: "etcd", consul: "Consul", consul_dns: "Consul DNS", closed: "closed connections",
};
export const KINDS = { write: "writes", read: "reads", read_local: "local reads" };

const integerFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const decimalFormat = new Intl.NumberFormat("en", { minimumFractionDigits: 2, maximumFractionDigits: 2 });

export const number = (value) => integerFormat.format(value);
export const rate = (value) => (value > 0 && value < 1 ? "< 1" : integerFormat.format(value));
export const millis = (seconds) => decimalFormat.format(seconds * 1000);

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; value >= 1024 && unit < units.length - 1; unit++) value /= 1024;
  return `${value < 10 && unit > 0 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

export const count = (value, one, more = `${one}s`) => `${number(value)} ${value === 1 ? one : more}`;

/// Builds a table. Each of `columns` is `[title, function from a row to its cell, class]`. A cell is text or elements. In every
/// column but the first, a cell may also be `[content, class]`.
export function table(caption, columns, rows, attributes = () => ({})) {
  const head = columns.map(([title, , kind]) => el("th", { scope: "col", class: kind }, title));
  const row = (one) => {
    const cells = columns.map(([title, cell, kind], at) => {
      const element = cell(one);
      const [content, more] = at && Array.isArray(element) ? element : [element];
      const props = { class: [kind, more].filter(Boolean).join(" ") || null, "data-label": title };
      return at ? el("td", props, content) : el("th", { scope: "row", class: kind }, content);
    });
    return el("tr", attributes(one), cells);
  };
  return el("table", { class: "rows", "aria-label": caption },
    el("thead", {}, el("tr", {}, head)), el("tbody", {}, rows.map(row)));
}

/// The admin token, or null. It is not a cookie, because a browser sends cookies to all ports of a host.
export const token = () => localStorage.getItem("token");

/// Moves the admin token from the end of the page's address to the browser's storage.
export function takeToken() {
  const found = /[#?&]token=([^&]+)$/.exec(location.hash);
  if (!found) return;
  localStorage.setItem("token", found[1]);
  history.replaceState(null, "", location.hash.slice(0, found.index) || "#/");
}

/// Sends a request to this node. Returns the JSON response, or throws the node's error.
export async function request(path, options = {}) {
  const headers = { ...options.headers, ...(token() && { Authorization: `Bearer ${token()}` }) };
  const response = await fetch(path, { signal: AbortSignal.timeout(5000), ...options, headers });
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.error ?? response.statusText), { refused: response.status === 403 });
  return body;
}
