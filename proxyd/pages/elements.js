// Creates elements and dialogs. Strings are always inserted as text, never as HTML.

const $ = (id) => document.getElementById(id);

// Formats a size in the same way as clientctl.
function byteSize(bytes) {
  const power = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), 4), value = bytes / 1000 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

function make(kind, properties = {}, ...children) {
  const element = Object.assign(document.createElement(kind), properties);
  element.append(...children);
  return element;
}

function ago(ms) {
  const seconds = Math.round(ms / 1000);
  return seconds < 120 ? `${seconds} s` : `${Math.floor(seconds / 60)} min`;
}

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;  // assigning clears a selection, and makes a screen reader repeat the text
}

// Opens a dialog, and resolves when it is closed. The dialog's main button calls `act` with a function that shows a note in the
// dialog. If `act` returns true, the dialog closes.
function openDialog({ title, parts, verb, act, isDestructive = false, hasText = () => false }) {
  const note = make("p", { role: "alert" });
  const submit = make("button", { textContent: verb, className: isDestructive ? "confirm destructive" : "confirm" });
  const cancel = make("button", { type: "button", textContent: "Cancel", autofocus: isDestructive, onclick: () => dialog.close() });
  const content = make("fieldset", {}, ...parts), actions = make("div", { className: "actions" }, submit, cancel);
  const form = make("form", {}, make("h2", {}, ...title), make("div", { className: "scrolls" }, content), note, actions);
  const dialog = make("dialog", { ariaLabel: form.firstChild.textContent }, form);
  function setBusy(isBusy) {
    submit.disabled = content.disabled = isBusy;
    cancel.textContent = isBusy ? "Close" : "Cancel";  // a request that was sent cannot be cancelled
  }
  dialog.onkeydown = (event) => {
    if (event.key === "Escape" && hasText() && !confirm("Discard what you have typed?")) event.preventDefault();
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    const focused = document.activeElement;
    setBusy(true);
    try {
      if (await act((text) => setText(note, text))) dialog.close();
    } finally {
      setBusy(false);
      focused.focus();
    }
  };
  document.body.prepend(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => { dialog.remove(); resolve(); };
  });
}
