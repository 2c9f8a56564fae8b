// The differences of two values, line by line.

import { count, el } from "/dashboard/page.js";
import { formats } from "/dashboard/value.js";

/// The maximum number of line pairs to compare. Larger values are shown as completely replaced.
const PAIRS_MAX = 4_000_000;
/// Unchanged lines shown around each difference.
const CONTEXT_LINES = 3;

/// Returns a minimal diff as `[sign, line]` pairs. The sign is "-" for a removed line, "+" for an added line and " " otherwise.
export function diff(before, after) {
  let [start, end] = [0, 0];
  while (start < before.length && start < after.length && before[start] === after[start]) start++;
  while (end < before.length - start && end < after.length - start && before.at(-1 - end) === after.at(-1 - end)) end++;
  const [old, updated] = [before.slice(start, before.length - end), after.slice(start, after.length - end)];
  const same = (lines) => lines.map((line) => [" ", line]);
  return [...same(before.slice(0, start)), ...middle(old, updated), ...same(before.slice(before.length - end))];
}

function middle(old, updated) {
  if (old.length * updated.length > PAIRS_MAX) return [...old.map((line) => ["-", line]), ...updated.map((line) => ["+", line])];
  const width = updated.length + 1;
  // For each pair of line indexes, the length of the longest common subsequence of the remaining lines.
  const common = new Uint16Array((old.length + 1) * width);
  for (let at = old.length - 1; at >= 0; at--) {
    for (let to = updated.length - 1; to >= 0; to--) {
      common[at * width + to] = old[at] === updated[to] ? common[(at + 1) * width + to + 1] + 1
        : Math.max(common[(at + 1) * width + to], common[at * width + to + 1]);
    }
  }
  const lines = [];
  let [at, to] = [0, 0];
  while (at < old.length || to < updated.length) {
    if (at < old.length && to < updated.length && old[at] === updated[to]) {
      lines.push([" ", old[at++]]);
      to++;
    } else if (to === updated.length || (at < old.length && common[(at + 1) * width + to] >= common[at * width + to + 1])) {
      lines.push(["-", old[at++]]);
    } else {
      lines.push(["+", updated[to++]]);
    }
  }
  return lines;
}

/// Compares two values as the server sends them, in the best format that both have.
export function diffView(before, after) {
  const [old, updated] = [formats(before), formats(after)];
  const format = ["JSON", "text", "hex"].find((name) => name in old && name in updated);
  const lines = diff(old[format].split("\n"), updated[format].split("\n"));
  if (lines.every(([sign]) => sign === " ")) return el("p", { class: "note" }, "The value is the same in both.");
  const isNear = (at) => lines.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some(([sign]) => sign !== " ");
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
