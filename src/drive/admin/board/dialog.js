// Explains a change before it is made, and asks the user to confirm it.

import { ask, el } from "/board/page.js";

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

/// `words` explain the change and its consequences. `act` makes it, and returns the result as text.
export function propose(title, words, agree, act) {
  const told = el("p", { role: "status" });
  const go = el("button", { class: "go" }, agree);
  const back = el("button", { autofocus: true }, "Cancel");
  const box = el("dialog", { "aria-labelledby": "proposed" },
    el("h2", { id: "proposed" }, title), words.filter(Boolean).map((text) => el("p", {}, text)), told,
    el("p", { class: "choice" }, back, go));
  const say = (text, kind) => {
    told.textContent = text;
    told.className = kind;
  };
  go.onclick = async () => {
    go.disabled = true;
    say("In progress.", "quiet");
    try {
      say(await act(), "well");
      go.remove();
      back.textContent = "Close";
    } catch (why) {
      say(`Not done: ${why.message}.`, "bad");
      go.disabled = false;
    }
  };
  back.onclick = () => box.close();
  box.onclose = () => box.remove();
  document.body.append(box);
  box.showModal();
}
