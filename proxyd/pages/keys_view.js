// What all views of the keys page share: links, messages, and staying current.

const PAUSE_MS = 1000;    // before another attempt
const OVERDUE_MS = 3000;  // a view whose read takes longer is marked as old
const REFRESH_MS = 3000;  // between two looks at the keys, which are at least REFRESH_TIMES as long apart as one takes
const REFRESH_TIMES = 20;
const REFRESH_MAX_MS = 30_000;
const DRAWING_MS = 50;    // what arrives meanwhile is drawn together
const LISTED = 500;       // versions, deletions, or keys of one kind in a dialog
const NOT_ALL = `Only the newest ${LISTED} are shown. clientctl history shows more.`;

const number = new Intl.NumberFormat("en");
const connection = new EventTarget();  // has the event "back" after an outage
let leaving = new AbortController();   // ends the reads of the present view
let mayChange = false;
let separator = "/";                   // what the names of folders end with
let currentAt = null;                  // when the view was last known to be right

function keys(count) {
  return `${number.format(count)} ${count === 1 ? "key" : "keys"}`;
}

function sizeOf(bytes) {
  return `${number.format(bytes.length)} ${bytes.length === 1 ? "byte" : "bytes"}`;
}

function compactedAt(revision) {
  return `The history before revision ${number.format(revision)} has been compacted.`;
}

function button(text, act) {
  return make("button", { type: "button", textContent: text, onclick: () => attempt(act) });
}

function linkTo(what, bytes, revision = "", end = "") {
  const options = { ...(end && { to: btoa(end) }), ...(revision && { rev: revision }), ...(separator !== "/" && { by: separator }) };
  return `#${new URLSearchParams({ [what]: btoa(bytes), ...options })}`;
}

function pathOf(bytes, revision) {
  const path = make("h2", {}, make("a", { href: linkTo("in", "", revision), textContent: "All keys" }), bytes && " ›");
  for (let at = 0; at < bytes.length;) {
    const found = separator ? bytes.indexOf(separator, at) : -1, end = found >= 0 ? found + separator.length : bytes.length;
    const name = nameView(bytes.slice(at, end));
    path.append(" ", found >= 0 ? make("a", { href: linkTo("in", bytes.slice(0, end), revision) }, name) : name);
    at = end;
  }
  if (revision) path.append(" ", make("span", { className: "muted" }, `as of revision ${number.format(revision)}`));
  return path;
}

function folderOf(bytes) {  // up to the last separator
  const at = separator ? bytes.lastIndexOf(separator) : -1;
  return at < 0 ? "" : bytes.slice(0, at + separator.length);
}

function nameIn(prefix, bytes) {  // relative to the prefix's folder, unless nothing would be left
  return nameView(bytes.slice(folderOf(prefix).length) || bytes);
}

function say(text) {
  setText($("say"), text);
}

function leaveView() {
  leaving.abort();
  leaving = new AbortController();
  currentAt = null;
  showOutage("");
  $("shown").replaceChildren();
}

function showOutage(reason) {
  const since = currentAt ? ` The data shown is from ${currentAt.toLocaleTimeString()}, and may have changed.` : "";
  setText($("outage"), reason && `${sentence(reason)}${since} This page keeps trying.`);
  $("shown").classList.toggle("old", Boolean(reason));
}

function needUser() {  // the session has ended, or authentication has been enabled
  hasUsers = $("readonly").hidden = true;
  setToken("");
}

async function attempt(act) {
  try {
    await act();
  } catch (error) {
    if (error.name === "AbortError") return;
    if (wantsUser(error)) {
      needUser();
      leaveView();
    }
    say(wantsUser(error) ? "Log in to see the keys." : sentence(reasonOf(error)));
  }
}

async function visibleAfter(pauseMs, waker) {  // or as soon as the person comes back, or the signal `waker` is aborted
  const { signal } = leaving;
  do {
    const over = new AbortController();
    await new Promise((resolve) => {
      const timer = document.hidden ? 0 : setTimeout(resolve, waker?.aborted ? DRAWING_MS : pauseMs);
      over.signal.onabort = () => clearTimeout(timer);
      for (const it of [signal, waker]) it?.addEventListener("abort", resolve, { signal: over.signal });
      document.addEventListener("visibilitychange", resolve, { signal: over.signal });
    });
    over.abort();
    signal.throwIfAborted();
  } while (document.hidden);
}

async function untilAnswered(look) {  // repeats a read over an outage, which the page shows meanwhile
  const { signal } = leaving;
  for (;;) {
    const overdue = setTimeout(() => signal.aborted || $("outage").textContent || showOutage("there has been no response yet"), OVERDUE_MS);
    try {
      const found = await look();
      signal.throwIfAborted();
      if ($("outage").textContent) connection.dispatchEvent(new Event("back"));
      showOutage("");
      return found;
    } catch (error) {
      signal.throwIfAborted();
      showOutage(isOutage(error) ? reasonOf(error) : "");
      if (!isOutage(error)) throw error;
    } finally {
      clearTimeout(overdue);
    }
    await visibleAfter(PAUSE_MS);
  }
}

// Calls `refresh` now and then, for as long as the view is there. It gets a function that asks for the next call at once.
async function keepCurrent(refresh) {
  for (;;) {
    const wake = new AbortController();
    const tookMs = await untilAnswered(async () => {
      const began = new Date();
      await refresh(() => wake.abort());
      currentAt = began;
      return Date.now() - began;
    });
    await visibleAfter(Math.min(Math.max(REFRESH_MS, REFRESH_TIMES * tookMs), REFRESH_MAX_MS), wake.signal);
  }
}
