// Keys and values. They travel as strings with one letter per byte, and are shown in readable forms.

import { bytes, el } from "/dashboard/page.js";

const raw = (letters) => Uint8Array.from(letters, (letter) => letter.charCodeAt(0));
export const text = (letters) => new TextDecoder().decode(raw(letters));
export const letters = (typed) => String.fromCharCode(...new TextEncoder().encode(typed));
export const coded = (all) => all.replace(/[^\w.~\/-]/g, (one) => "%" + one.charCodeAt(0).toString(16).padStart(2, "0"));
const decoded = (path) => path.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));

/// A field of a query in an address.
export const field = (query, name) => decoded(new RegExp(`(?:^|&)${name}=([^&]*)`).exec(query)?.[1] ?? "");

/// The readable forms of a value: text, JSON and hexadecimal digits, as far as they apply.
export function ways(told) {
  const all = raw(told.bytes);
  const found = {};
  try {
    const plain = new TextDecoder("utf-8", { fatal: true }).decode(all);
    if (!/[\u0000-\u0008\u000e-\u001f]/.test(plain)) {
      found.text = plain;
      if (/^\s*[[{]/.test(plain)) found.JSON = JSON.stringify(JSON.parse(plain), null, 2);
    }
  } catch {
    // Neither text nor JSON.
  }
  found.hex = hex(all);
  return found;
}

export function value(told) {
  if (!told) return el("p", { class: "note" }, "It has no value.");
  if (told.length === 0) return el("p", { class: "note" }, "It is empty.");
  const all = ways(told);
  const names = Object.keys(all);
  const part = told.length > told.bytes.length ? `, of which the first ${bytes(told.bytes.length)} are shown` : "";
  const content = el("pre", { tabindex: "0", "aria-label": "Value" });
  const tabs = names.map((name) => el("button", { onclick: () => choose(name) }, name));
  const choose = (name) => {
    content.textContent = all[name];
    tabs.forEach((tab, at) => tab.setAttribute("aria-pressed", String(names[at] === name)));
  };
  choose(all.JSON ? "JSON" : names[0]);
  return el("div", { class: "value" },
    el("p", {}, el("span", { class: "ways" }, tabs), el("span", { class: "quiet" }, `${bytes(told.length)}${part}`)), content);
}

function hex(all) {
  const lines = [];
  for (let at = 0; at < all.length; at += 16) {
    const line = [...all.subarray(at, at + 16)];
    const digits = line.map((byte) => byte.toString(16).padStart(2, "0")).join(" ").padEnd(47);
    const signs = line.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${digits}  ${signs}`);
  }
  return lines.join("\n");
}
