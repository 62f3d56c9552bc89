// Elements and dialogs. All text is set as text.

const $ = (id) => document.getElementById(id);

function byteSize(bytes) {  // as clientctl writes it
  const power = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), 4), value = bytes / 1000 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

function make(kind, properties = {}, ...children) {
  const made = Object.assign(document.createElement(kind), properties);
  made.append(...children);
  return made;
}

function ago(ms) {
  const seconds = Math.round(ms / 1000);
  return seconds < 120 ? `${seconds} s` : `${Math.floor(seconds / 60)} min`;
}

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;  // a change drops a selection, and a screen reader reads it
}

// Resolves when the dialog is closed. Its button calls `act` with a function that shows a note; `act` returns true to close it.
function openDialog({ title, parts, verb, act, isDestructive = false, hasText = () => false }) {
  const note = make("p", { role: "alert" });
  const submit = make("button", { textContent: verb, className: isDestructive ? "confirm destructive" : "confirm" });
  const cancel = make("button", { type: "button", textContent: "Cancel", autofocus: isDestructive, onclick: () => dialog.close() });
  const content = make("fieldset", {}, ...parts), actions = make("div", { className: "actions" }, submit, cancel);
  const form = make("form", {}, make("h2", {}, ...title), make("div", { className: "scrolls" }, content), note, actions);
  const dialog = make("dialog", { ariaLabel: form.firstChild.textContent }, form);
  function setBusy(isBusy) {
    submit.disabled = content.disabled = isBusy;
    cancel.textContent = isBusy ? "Close" : "Cancel";  // what was sent cannot be called back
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
