// Explains a change before it is made, and asks the user to confirm it.

import { ask, el } from "/dashboard/page.js";

/// The longest wait for a change, in milliseconds; the cluster may take longer for it.
const PATIENCE = 10_000;

/// Orders a change. Links and forms cannot send this header. Returns `null` if the change is still under way.
export async function order(method, path) {
  try {
    const said = await ask(path, { method, headers: { "X-Quorate": "dashboard" }, signal: AbortSignal.timeout(PATIENCE) });
    return said.done === false ? null : said;
  } catch (why) {
    if (why.name === "TimeoutError") return null;
    throw why;
  }
}

/// `words` explain the change and its consequences. `act` makes it, and returns the result as text. The user must
/// first tick all checkboxes among the words. Without `act`, the dialog only shows the words.
export function propose(title, words, agree, act) {
  const told = el("p", { role: "status" });
  const go = el("button", { class: "go" }, agree);
  const back = el("button", { autofocus: true }, act ? "Cancel" : "Close");
  const box = el("dialog", { "aria-labelledby": "proposed" },
    el("h2", { id: "proposed" }, title), words.filter(Boolean).map((text) => el("p", {}, text)), told,
    el("p", { class: "choice" }, back, act && go));
  let isRunning = false;
  const allow = () => (go.disabled = isRunning || box.querySelector("[type=checkbox]:not(:checked)") !== null);
  const say = (text, kind) => {
    told.textContent = text;
    told.className = kind;
  };
  go.onclick = async () => {
    isRunning = true;
    allow();
    say("In progress.", "quiet");
    try {
      say(await act(), "well");
      go.remove();
      back.textContent = "Close";
    } catch (why) {
      say(`${why.isUnknown ? "Unknown" : "Not done"}: ${why.message}.`, "bad");
      isRunning = false;
      allow();
    }
  };
  back.onclick = () => box.close();
  box.onchange = allow;
  allow();
  box.onclose = () => box.remove();
  document.body.append(box);
  box.showModal();
}
