// The differences of two values, line by line.

import { count, el } from "/dashboard/page.js";
import { ways } from "/dashboard/value.js";

/// The most pairs of lines to compare: larger values are shown as replaced altogether.
const PAIRS = 4_000_000;
/// Unchanged lines shown around each difference.
const AROUND = 3;

/// Returns pairs `[sign, line]`: "-" is only in the old value, "+" only in the new one, " " in both. As few lines as possible
/// differ.
export function diff(before, after) {
  let [start, end] = [0, 0];
  while (start < before.length && start < after.length && before[start] === after[start]) start++;
  while (end < before.length - start && end < after.length - start && before.at(-1 - end) === after.at(-1 - end)) end++;
  const [old, fresh] = [before.slice(start, before.length - end), after.slice(start, after.length - end)];
  const same = (lines) => lines.map((line) => [" ", line]);
  return [...same(before.slice(0, start)), ...middle(old, fresh), ...same(before.slice(before.length - end))];
}

function middle(old, fresh) {
  if (old.length * fresh.length > PAIRS) return [...old.map((line) => ["-", line]), ...fresh.map((line) => ["+", line])];
  const width = fresh.length + 1;
  // The number of common lines from here on.
  const common = new Uint16Array((old.length + 1) * width);
  for (let at = old.length - 1; at >= 0; at--) {
    for (let to = fresh.length - 1; to >= 0; to--) {
      common[at * width + to] = old[at] === fresh[to] ? common[(at + 1) * width + to + 1] + 1
        : Math.max(common[(at + 1) * width + to], common[at * width + to + 1]);
    }
  }
  const lines = [];
  let [at, to] = [0, 0];
  while (at < old.length || to < fresh.length) {
    if (at < old.length && to < fresh.length && old[at] === fresh[to]) {
      lines.push([" ", old[at++]]);
      to++;
    } else if (to === fresh.length || (at < old.length && common[(at + 1) * width + to] >= common[at * width + to + 1])) {
      lines.push(["-", old[at++]]);
    } else {
      lines.push(["+", fresh[to++]]);
    }
  }
  return lines;
}

/// Compares two values as the server sends them, in the best format that both have.
export function compared(before, after) {
  const [old, fresh] = [ways(before), ways(after)];
  const way = ["JSON", "text", "hex"].find((name) => name in old && name in fresh);
  const lines = diff(old[way].split("\n"), fresh[way].split("\n"));
  if (lines.every(([sign]) => sign === " ")) return el("p", { class: "note" }, "The value is the same in both.");
  const isNear = (at) => lines.slice(Math.max(0, at - AROUND), at + AROUND + 1).some(([sign]) => sign !== " ");
  const shown = [];
  let hidden = 0;
  const close = () => {
    if (hidden) shown.push(el("span", { class: "quiet" }, `  … ${count(hidden, "equal line")}\n`));
    hidden = 0;
  };
  lines.forEach(([sign, line], at) => {
    if (!isNear(at)) return hidden++;
    close();
    shown.push(el("span", { class: { "-": "gone", "+": "fresh" }[sign] }, `${sign} ${line}\n`));
  });
  close();
  return el("pre", { class: "diff", tabindex: "0", "aria-label": "Differences" }, shown);
}
