// Edits or deletes one key. The outcome of a change is done, refused or unknown. A change is refused if the key has been modified
// since the page read it.
//
// A browser resends a request by itself if its connection breaks, and the reply describes only the last copy of the request. So
// unless the reply reports success, the page consults the key's history. The history can prove that the change was not made. It
// cannot prove the opposite, because another client may have made the same change.

const DONE = "done", REFUSED = "refused", UNKNOWN = "unknown";
const REFUSED_CODES = [3, 5, 7, 9, 11, 12, 16];  // gRPC's codes for a request that is invalid or forbidden
const TOO_MANY_REQUESTS = "etcdserver: too many requests";
const LOGGED_OUT = "You are not logged in. Try again to log in and continue.";

let resumesFocus = false;  // true while the view is redrawn after a change, which removes the focused button

// Returns REFUSED only if no earlier copy of the request can still take effect, and UNKNOWN otherwise.
function outcomeOf(error) {
  if (isOutage(error) || error.message === TOO_MANY_REQUESTS) return UNKNOWN;
  return (error.outcome ? error.outcome === "not-done" : REFUSED_CODES.includes(error.code)) ? REFUSED : UNKNOWN;
}

// Sends a write, asking the user to log in if necessary. Unlike a read, a write is not aborted when the view is left, because its
// outcome must be reported.
async function change(path, request) {
  for (;;) {
    try {
      return { outcome: DONE, reply: await call(path, request) };
    } catch (error) {
      if (!wantsUser(error)) return { outcome: outcomeOf(error), error };
      needUser();
      if (!await askUser()) throw error;
      show();
    }
  }
}

function changeIfUnchanged(key, revision, operation) {
  return change("kv/txn", { compare: [{ key: btoa(key), target: "MOD", result: "EQUAL", mod_revision: revision }], success: [operation] });
}

// Opens a dialog whose notes stay on the page after it is closed. To close the dialog, `act` returns a final message. Before that,
// `act` may call its second argument with the URL fragment of the view to show next.
function changeDialog({ act, ...options }) {
  const opened = location.hash;
  return openDialog({ ...options, async act(note) {
    let [message, next, told] = ["", opened, ""];
    const tell = (text) => { told = text; note(text); say(text); };
    try {
      message = await act(tell, (hash) => { next = hash; });
    } catch (error) {
      const reason = error.name === "AbortError" ? "the view has changed" : reasonOf(error);
      tell(`${told.replace(/ ?[^.]*…$/, "")} ${wantsUser(error) ? LOGGED_OUT : `The result could not be checked: ${reason}.`}`.trim());
    }
    if (!message) return false;
    if (location.hash === opened) {
      if (next !== opened) history.pushState(null, "", next);
      show();
      resumesFocus = true;
    }
    say(message);
    return true;
  } });
}

// Shows `doubt`, and returns the current version of the key.
async function readAgain(key, tell, doubt) {
  tell(`${doubt} Reading the key again …`);
  return (await untilAnswered(() => range(key, ""))).pairs[0];
}

function doubtOf(what, { outcome, error }) {
  if (outcome === DONE) return "The key has been modified in the meantime.";
  return outcome === REFUSED ? `This was refused: ${reasonOf(error)}.` : `It is not known whether this was ${what}: ${reasonOf(error)}.`;
}

// Returns the change that replaced this version of a key, with an `isDeleted` field. Returns null if the history is compacted.
async function successorOf({ key, mod_revision: revision }) {
  let found = null;
  const isWhole = await replay(key, "", Number(revision) + 1, (pair, isDeleted) => {
    found ??= { ...pair, isDeleted };
    return true;
  });
  return isWhole ? found : null;
}

// Returns whether our put may have been applied: whether a put for which `isLikeOurs` is true replaced the version `base`, or,
// without a `base`, created the key after the revision `absentAt`. Returns null if that part of the history is compacted.
async function mayBeSaved(key, base, absentAt, isLikeOurs) {
  if (base) {
    const next = await successorOf(base);
    return next && !next.isDeleted && isLikeOurs(next);
  }
  let isFound = false;
  const isWhole = await replay(key, "", absentAt + 1, (pair, isDeleted) => (isFound ||= !isDeleted && pair.version === "1" && isLikeOurs(pair)));
  return isFound || (isWhole ? false : null);
}

// The message includes the time, because the write may still take effect later.
function unchangedNow() {
  return `The key was still unchanged at ${new Date().toLocaleTimeString()}.`;
}

function lineEndOf(text) {
  return text.includes("\r\n") ? "\r\n" : "\n";
}

function whyNotEditable(value) {
  const text = plainTextOf(value);
  if (text === null) return "This value is binary";
  return text.split(/\r\n|\r|\n/).join(lineEndOf(text)) === text ? "" : "A browser would change this value's line endings";
}

// Explains the escapes in a typed name, because the user may have meant a literal backslash.
function escapesNote(name) {
  const meanings = { "\\t": "a tab", "\\n": "a line feed", "\\r": "a carriage return" };
  const escapes = new Set(name.split(ESCAPE).filter((part, at) => at % 2 && part !== "\\\\"));
  const told = [...escapes].map((sequence) => `${sequence} stands for ${meanings[sequence] ?? (sequence[1] === "x" ? "one byte" : "one character")}`);
  return told.length ? `In this name, ${told.join(", and ")}. For a backslash, type two.` : "";
}

// Makes one attempt to save a draft. Returns a final message if the dialog can close. The draft has:
// - `base`: the version of the key that it replaces
// - `leases`: the leases of all attempts so far
// - `absentAt`: for each new key, a revision from before the first attempt
async function save(draft, key, value, ttl, tell) {
  const { base, leases, absentAt } = draft, revision = base?.mod_revision ?? "0";
  tell("Saving …");
  if (!base && !absentAt.has(key)) {
    const { reply, error } = await change("kv/range", { key: btoa(key), count_only: true });
    if (error) return tell(`Nothing was saved: ${reasonOf(error)}.`);
    absentAt.set(key, Number(reply.header.revision));
  }
  const grant = Number(ttl) ? await change("lease/grant", { TTL: ttl }) : null;
  if (grant?.error) return tell(`Nothing was saved: ${reasonOf(grant.error)}.`);
  const lease = grant ? grant.reply.ID : base?.lease;
  leases.add(lease);
  const result = await changeIfUnchanged(key, revision, { request_put: { key: btoa(key), value: btoa(value), lease } });
  if (result.reply?.succeeded) return "Saved.";
  const isLikeOurs = (pair) => pair.value === value && leases.has(pair.lease);
  const doubt = doubtOf("saved", result), present = await readAgain(key, tell, doubt);
  const isUnchanged = (present?.mod_revision ?? "0") === revision, isThere = present && !isUnchanged && isLikeOurs(present);
  const isPossible = isThere || (base && isUnchanged ? false : await mayBeSaved(key, base, absentAt.get(key), isLikeOurs));
  const mayYetBe = result.outcome === UNKNOWN && isUnchanged && !isPossible;
  if (grant && !mayYetBe && present?.lease !== lease) await change("lease/revoke", { ID: lease });  // if this fails, the lease expires anyway
  if (isThere) return "The key has this value now.";
  // No other client knows the leases that this dialog was granted, so a matching put with such a lease must have been ours.
  if (isPossible && !base && !leases.has(undefined)) return `Saved, but this key has been ${present ? "written" : "deleted"} since.`;
  if (mayYetBe) return tell(`${doubt} ${unchangedNow()} It is safe to save again.`);
  const unknown = `It is not known whether this was saved: ${isPossible ? "the key has had this value, perhaps from another client" : "the history has been compacted"}. Also,`;
  const start = isPossible === false ? "Nothing was saved:" : unknown;
  if (isUnchanged) return tell(`${start} ${result.error ? reasonOf(result.error) : "this key existed briefly"}.`);
  if (draft.isNew) return tell(`${start} this key already exists.`);
  draft.base = present;
  if (present) return tell(`${start} this key has been modified in the meantime. The difference from your version is shown above.`);
  return tell(`${start} this key was deleted in the meantime. Saving it now creates it again${base.lease ? ", without its lease" : ""}.`);
}

function edit(key, original) {
  const name = make("input", { value: nameOf(key), required: true, spellcheck: false, autocomplete: "off" });
  const escapes = make("p", { ariaLive: "polite" });
  const ttl = make("input", { id: "ttl", inputMode: "numeric", pattern: "0*[1-9][0-9]*", title: "A number of seconds, at least 1", placeholder: "forever" });
  const area = make("textarea", { value: original ? textOf(original.value) : "", dir: "auto", spellcheck: false, ariaLabel: "Value" });
  const lineEnd = lineEndOf(original?.value ?? ""), before = area.value, changes = make("div", { ariaLive: "polite" });
  const draft = { base: original, isNew: !original, leases: new Set(), absentAt: new Map() };
  const valueNow = () => bytesOf(area.value.replaceAll("\n", lineEnd));
  const compareNow = () => changes.replaceChildren(...(original ? [difference(draft.base?.value ?? null, valueNow())] : []));
  area.oninput = compareNow;
  name.oninput = () => setText(escapes, escapesNote(name.value));
  async function act(tell, goTo) {
    const target = original ? key : bytesOfName(name.value);
    goTo(linkTo("key", target));
    const message = await save(draft, target, valueNow(), ttl.value, tell);
    if (draft.base !== original) compareNow();
    return message;
  }
  const fields = original ? [] : [make("label", {}, "Key ", name), escapes, make("label", {}, "Time to live in seconds ", ttl)];
  const title = original ? ["Edit ", nameView(key)] : ["New key"];
  return changeDialog({ title, parts: [...fields, area, changes], verb: "Save", act, hasText: () => area.value !== before });
}

function remove(pair) {
  const { key, value, mod_revision: revision } = pair;
  async function act(tell) {
    tell("Deleting …");
    const result = await changeIfUnchanged(key, revision, { request_delete_range: { key: btoa(key) } });
    if (result.reply?.succeeded) return "Deleted. Its history is kept.";
    const doubt = doubtOf("deleted", result), present = await readAgain(key, tell, doubt);
    if (!present) return "The key is gone now.";
    if (present.mod_revision === revision) {
      return tell(result.outcome === REFUSED ? `Nothing was deleted: ${reasonOf(result.error)}.` : `${doubt} ${unchangedNow()} It is safe to delete it again.`);
    }
    const next = present.create_revision === pair.create_revision ? present : await successorOf(pair);
    if (next?.isDeleted) return "This key was deleted, by this page or by another client, and has been created again. This is its current state.";
    const start = next ? "Nothing was deleted:" : "It is not known whether this was deleted: the history has been compacted. Also,";
    return `${start} this key has been modified in the meantime. This is its current state.`;
  }
  const parts = [make("p", {}, "This will delete 1 key, with this value:"), valueView(value)];
  return changeDialog({ title: ["Delete ", nameView(key), "?"], parts, verb: "Delete", isDestructive: true, act });
}
