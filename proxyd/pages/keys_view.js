// What all views of the keys page share: links, messages, and staying current.

const PAUSE_MS = 1000;    // the pause before a retry
const OVERDUE_MS = 3000;  // a view whose read takes longer is marked as old
const REFRESH_MS = 3000;  // the shortest pause between two refreshes
const REFRESH_TIMES = 20;  // after a slow refresh, the pause is this many times its duration
const REFRESH_MAX_MS = 30_000;
const DRAWING_MS = 50;    // events that arrive within this time are drawn together
const LISTED = 500;       // the most versions, deletions, or keys of one kind that a list shows
const NOT_ALL = `Only the newest ${LISTED} are shown. clientctl history shows more.`;

const number = new Intl.NumberFormat("en");
const connection = new EventTarget();  // dispatches the event "back" when an outage ends
let leaving = new AbortController();   // aborts the reads of the current view
let mayChange = false;
let separator = "/";                   // what the names of folders end with
let currentAt = null;                  // when the view was last known to be up to date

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

// Returns a key up to and including its last separator.
function folderOf(bytes) {
  const at = separator ? bytes.lastIndexOf(separator) : -1;
  return at < 0 ? "" : bytes.slice(0, at + separator.length);
}

// Renders a key relative to the folder of `prefix`, or in full if nothing would be left.
function nameIn(prefix, bytes) {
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

// Records that a login is needed, because the token has expired or authentication has been enabled.
function needUser() {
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

// Waits for `pauseMs`, and for as long as the tab is hidden. Returns early when the tab becomes visible again, or when the optional
// signal `waker` is aborted.
async function visibleAfter(pauseMs, waker) {
  const { signal } = leaving;
  do {
    const over = new AbortController();
    await new Promise((resolve) => {
      const timer = document.hidden ? 0 : setTimeout(resolve, waker?.aborted ? DRAWING_MS : pauseMs);
      over.signal.onabort = () => clearTimeout(timer);
      for (const source of [signal, waker]) source?.addEventListener("abort", resolve, { signal: over.signal });
      document.addEventListener("visibilitychange", resolve, { signal: over.signal });
    });
    over.abort();
    signal.throwIfAborted();
  } while (document.hidden);
}

// Retries the read `look` during an outage, and shows the outage on the page meanwhile.
async function untilAnswered(look) {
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

// Calls `refresh` periodically until the view is left. `refresh` gets a function with which it can request the next call at once.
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
