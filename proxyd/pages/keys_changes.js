// Changes of one key. Each ends as done, not done or unknown, and is refused if the key has been written meanwhile.
//
// A browser may send a request again by itself if its connection breaks. So a failed comparison proves nothing about who
// has written, and the key itself is consulted.

const DONE = "done", NOT_DONE = "not-done", UNKNOWN = "unknown";
const REFUSED_CODES = [3, 5, 7, 9, 11, 12, 16];  // gRPC's codes for a request that is invalid or forbidden

async function change(path, request) {  // it outlasts the view, because its outcome must be told
  try {
    return { outcome: DONE, reply: await call(path, request) };
  } catch (error) {
    const isNotDone = error.outcome ? error.outcome === NOT_DONE : REFUSED_CODES.includes(error.code);
    return { outcome: isNotDone ? NOT_DONE : UNKNOWN, error };
  }
}

function changeIfUnchanged(key, revision, operation) {
  return change("kv/txn", { compare: [{ key: btoa(key), target: "MOD", result: "EQUAL", mod_revision: revision }], success: [operation] });
}

// A dialog whose notes stay on the page when it is closed. `act` returns the last message if it is over, and may first call
// its second argument with the address of the view that is to follow.
function changeDialog({ act, ...options }) {
  const opened = location.hash;
  return openDialog({ ...options, async act(note) {
    let [message, next, told] = ["", opened, ""];
    const tell = (text) => { told = text; note(text); say(text); };
    try {
      message = await act(tell, (hash) => { next = hash; });
    } catch (error) {
      tell(`${told.replace(/ [^.]*…$/, "")} It was not checked: ${error.name === "AbortError" ? "the view has changed" : reasonOf(error)}.`);
    }
    if (!message) return false;
    if (location.hash === opened) {
      if (next !== opened) history.pushState(null, "", next);
      show();
    }
    say(message);
    return true;
  } });
}

async function tellRefusal(tell, what, error) {
  if (wantsUser(error)) {
    setToken("");
    if (await askUser()) show();
  }
  tell(`Nothing was ${what}: ${reasonOf(error)}.`);
}

async function readAgain(key, tell, doubt) {  // returns the key as it is now
  tell(`${doubt} Reading the key again …`);
  return (await untilAnswered(() => range(key, ""))).pairs[0];
}

function doubtOf(what, { outcome, error }) {
  return outcome === UNKNOWN ? `It is not known whether this was ${what}: ${reasonOf(error)}.` : "The key has been written meanwhile.";
}

function unchangedNow() {  // the write may yet take effect
  return `The key was still unchanged at ${new Date().toLocaleTimeString()}.`;
}

function lineEndOf(text) {
  return text.includes("\r\n") ? "\r\n" : "\n";
}

function whyNotEditable(value) {
  const text = plainTextOf(value);
  if (text === null) return "This value is binary";
  return text.split(/\r\n|\r|\n/).join(lineEndOf(text)) === text ? "" : "A browser would change this value's line ends";
}

function edit(key, original) {
  const name = make("input", { value: nameOf(key), required: true, spellcheck: false, autocomplete: "off" });
  const ttl = make("input", { id: "ttl", inputMode: "numeric", pattern: "[0-9]*", placeholder: "never" });
  const area = make("textarea", { value: original ? textOf(original.value) : "", spellcheck: false, ariaLabel: "Value" });
  const lineEnd = lineEndOf(original?.value ?? ""), before = area.value, changes = make("div", { ariaLive: "polite" });
  const valueNow = () => bytesOf(area.value.replaceAll("\n", lineEnd));
  const compareNow = () => changes.replaceChildren(...(original ? [difference(base?.value ?? null, valueNow())] : []));
  const leases = new Set();  // those that were sent with a value
  let base = original;       // what a save replaces
  area.oninput = compareNow;
  async function act(tell, goTo) {
    const target = original ? key : bytesOfName(name.value), value = valueNow(), revision = base?.mod_revision ?? "0";
    tell("Saving …");
    const grant = !original && Number(ttl.value) ? await change("lease/grant", { TTL: ttl.value }) : null;
    if (grant?.error) return tellRefusal(tell, "saved", grant.error);
    const lease = grant ? grant.reply.ID : base?.lease;
    const dropLease = () => grant && change("lease/revoke", { ID: lease });  // if that fails, it expires
    leases.add(lease);
    const result = await changeIfUnchanged(target, revision, { request_put: { key: btoa(target), value: btoa(value), lease } });
    goTo(linkTo("key", target));
    if (result.reply?.succeeded) return "Saved.";
    if (result.outcome === NOT_DONE) {
      dropLease();
      return tellRefusal(tell, "saved", result.error);
    }
    const doubt = doubtOf("saved", result), present = await readAgain(target, tell, doubt);
    const isUnchanged = (present?.mod_revision ?? "0") === revision;
    if (result.outcome === UNKNOWN && isUnchanged) return tell(`${doubt} ${unchangedNow()} It is safe to save again.`);
    if (present?.lease !== lease) await dropLease();
    if (present?.value === value && leases.has(present.lease)) return "Saved: the key has this value now.";
    const start = result.outcome === UNKNOWN ? `${doubt} Besides,` : "Nothing was saved:";
    if (!original) return tell(`${start} this key is there already.`);
    const without = base?.lease ? ", without its lease" : "";
    base = present;
    compareNow();
    if (present) return tell(`${start} this key has been written meanwhile. Above is how yours differs.`);
    return tell(`${start} this key was deleted meanwhile. Saving it now creates it again${without}.`);
  }
  const fields = original ? [] : [make("label", {}, "Key ", name), make("label", {}, "Delete it after seconds ", ttl)];
  const title = original ? ["Edit ", nameView(key)] : ["New key"];
  return changeDialog({ title, parts: [...fields, area, changes], verb: "Save", act, hasText: () => area.value !== before });
}

function remove({ key, value, mod_revision: revision }) {
  async function act(tell) {
    tell("Deleting …");
    const result = await changeIfUnchanged(key, revision, { request_delete_range: { key: btoa(key) } });
    if (result.reply?.succeeded) return "Deleted. Its history is kept.";
    if (result.outcome === NOT_DONE) return tellRefusal(tell, "deleted", result.error);
    const doubt = doubtOf("deleted", result), present = await readAgain(key, tell, doubt);
    if (!present) return "Deleted: the key is gone now.";
    if (present.mod_revision === revision) return tell(`${doubt} ${unchangedNow()} It is safe to delete it again.`);
    return `${result.outcome === UNKNOWN ? `${doubt} Besides,` : "Nothing was deleted:"} this key has been written meanwhile. This is what it is now.`;
  }
  const parts = [make("p", {}, "This will delete 1 key, with this value:"), valueView(value)];
  return changeDialog({ title: ["Delete ", nameView(key), "?"], parts, verb: "Delete", isDestructive: true, act });
}
