// Explains a change before it is made, and asks the user to confirm it.

import { request, el } from "/dashboard/page.js";

/// How long to wait for a change, in milliseconds. The change may still complete afterwards.
const TIMEOUT_MS = 10_000;

/// Sends a command, with a header that links and forms cannot forge. Returns `null` if the change is still in progress.
export async function sendCommand(method, path) {
  try {
    const response = await request(path, { method, headers: { "X-Quorate": "dashboard" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return response.done === false ? null : response;
  } catch (error) {
    if (error.name === "TimeoutError") return null;
    throw error;
  }
}

/// Shows a confirmation dialog. `paragraphs` explain the change and its consequences, and the user must tick all checkboxes in
/// them. `action` makes the change and returns the result as text. Without `action`, the dialog only shows the paragraphs.
export function confirmChange(title, paragraphs, label, action) {
  const status = el("p", { role: "status" });
  const confirmButton = el("button", { class: "go" }, label);
  const closeButton = el("button", { autofocus: true }, action ? "Cancel" : "Close");
  const dialog = el("dialog", { "aria-labelledby": "proposed" },
    el("h2", { id: "proposed" }, title), paragraphs.filter(Boolean).map((text) => el("p", {}, text)), status,
    el("p", { class: "choice" }, closeButton, action && confirmButton));
  let isRunning = false;
  const updateButton = () => (confirmButton.disabled = isRunning || dialog.querySelector("[type=checkbox]:not(:checked)") !== null);
  const setStatus = (text, kind) => {
    status.textContent = text;
    status.className = kind;
  };
  confirmButton.onclick = async () => {
    isRunning = true;
    updateButton();
    setStatus("In progress.", "quiet");
    try {
      setStatus(await action(), "well");
      confirmButton.remove();
      closeButton.textContent = "Close";
    } catch (error) {
      setStatus(`${error.isUnknown ? "Unknown" : "Not done"}: ${error.message}.`, "bad");
      isRunning = false;
      updateButton();
    }
  };
  closeButton.onclick = () => dialog.close();
  dialog.onchange = updateButton;
  updateButton();
  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
}
