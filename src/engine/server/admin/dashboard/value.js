// Keys and values. They travel as strings with one character per byte, and are shown in readable forms.

import { bytes, el } from "/dashboard/page.js";

const raw = (byteString) => Uint8Array.from(byteString, (character) => character.charCodeAt(0));
export const text = (byteString) => new TextDecoder().decode(raw(byteString));
export const toByteString = (typed) => String.fromCharCode(...new TextEncoder().encode(typed));
export const percentEncode = (all) => all.replace(/[^\w.~\/-]/g, (one) => "%" + one.charCodeAt(0).toString(16).padStart(2, "0"));
const percentDecode = (path) => path.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));

/// Returns the decoded value of the parameter `name` in a URL's query string.
export const field = (query, name) => percentDecode(new RegExp(`(?:^|&)${name}=([^&]*)`).exec(query)?.[1] ?? "");

/// The readable forms of a value: text, JSON and hexadecimal digits, as far as they apply.
export function formats(stored) {
  const all = raw(stored.bytes);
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

export function value(stored) {
  if (!stored) return el("p", { class: "note" }, "It has no value.");
  if (stored.length === 0) return el("p", { class: "note" }, "It is empty.");
  const all = formats(stored);
  const names = Object.keys(all);
  const part = stored.length > stored.bytes.length ? `, of which the first ${bytes(stored.bytes.length)} are shown` : "";
  const content = el("pre", { tabindex: "0", "aria-label": "Value" });
  const tabs = names.map((name) => el("button", { onclick: () => choose(name) }, name));
  const choose = (name) => {
    content.textContent = all[name];
    tabs.forEach((tab, at) => tab.setAttribute("aria-pressed", String(names[at] === name)));
  };
  choose(all.JSON ? "JSON" : names[0]);
  return el("div", { class: "value" },
    el("p", {}, el("span", { class: "ways" }, tabs), el("span", { class: "quiet" }, `${bytes(stored.length)}${part}`)), content);
}

function hex(all) {
  const lines = [];
  for (let at = 0; at < all.length; at += 16) {
    const line = [...all.subarray(at, at + 16)];
    const digits = line.map((byte) => byte.toString(16).padStart(2, "0")).join(" ").padEnd(47);
    const characters = line.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${digits}  ${characters}`);
  }
  return lines.join("\n");
}
