// Helpers for all pages: elements, numbers in readable form, and requests to this node.

/// Makes an element. Strings among `children` always become plain text: no function here parses HTML.
export function el(name, props = {}, ...children) {
  const svg = ["svg", "path", "polyline", "rect", "line"].includes(name);
  const made = svg ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(props)) {
    if (key.startsWith("on")) made[key] = value;
    else if (value !== undefined && value !== null && value !== false) made.setAttribute(key, value === true ? "" : value);
  }
  made.append(...children.flat(9).filter((child) => child !== null && child !== undefined && child !== false));
  return made;
}

/// Changes `now` into `next`, touching only what differs: focus, selection and scrolling stay.
export function morph(now, next) {
  if (now.nodeName !== next.nodeName || now.nodeType !== next.nodeType) return now.replaceWith(next);
  if (now.nodeType !== Node.ELEMENT_NODE) {
    if (now.data !== next.data) now.data = next.data;
    return;
  }
  for (const { name } of [...now.attributes]) if (!next.hasAttribute(name)) now.removeAttribute(name);
  for (const { name, value } of next.attributes) if (now.getAttribute(name) !== value) now.setAttribute(name, value);
  for (const event of ["onclick", "onsubmit", "onchange"]) now[event] = next[event];
  const [old, fresh] = [[...now.childNodes], [...next.childNodes]];
  fresh.forEach((child, at) => (old[at] ? morph(old[at], child) : now.append(child)));
  old.slice(fresh.length).forEach((child) => child.remove());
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

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const exact = new Intl.NumberFormat("en", { minimumFractionDigits: 2, maximumFractionDigits: 2 });

export const number = (value) => whole.format(value);
export const rate = (value) => (value > 0 && value < 1 ? "< 1" : whole.format(value));
export const millis = (seconds) => exact.format(seconds * 1000);

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; value >= 1024 && unit < units.length - 1; unit++) value /= 1024;
  return `${value < 10 && unit > 0 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

export const count = (value, one, more = `${one}s`) => `${number(value)} ${value === 1 ? one : more}`;

/// `columns`: [title, cell of a row, class]. A cell is text or elements; all but the first may also be [content, class].
export function table(caption, columns, rows, attributes = () => ({})) {
  const head = columns.map(([title, , kind]) => el("th", { scope: "col", class: kind }, title));
  const row = (one) => {
    const cells = columns.map(([title, cell, kind], at) => {
      const made = cell(one);
      const [content, more] = at && Array.isArray(made) ? made : [made];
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

/// Returns this node's answer, or throws its error.
export async function ask(path, options = {}) {
  const headers = { ...options.headers, ...(token() && { Authorization: `Bearer ${token()}` }) };
  const answer = await fetch(path, { signal: AbortSignal.timeout(5000), ...options, headers });
  const said = await answer.json();
  if (!answer.ok) throw Object.assign(new Error(said.error ?? answer.statusText), { refused: answer.status === 403 });
  return said;
}
