// The view of one key, with its history.

function factsOf(pair, lease) {
  const details = {
    Kind: formOf(pair.value)[0], Size: sizeOf(pair.value), Changed: `revision ${number.format(pair.mod_revision)}`,
    Created: `revision ${number.format(pair.create_revision)}`, Version: number.format(pair.version || 1), Lease: pair.lease ? lease : "none",
  };
  return Object.entries(details).map(([name, text]) => make("div", {}, make("dt", { textContent: name }), make("dd", {}, text)));
}

// Shows the remaining time of a lease. It counts down between calls of `look`, which reads the TTL again in case of a renewal.
function leaseClock() {
  const view = make("span");
  let [id, endsAt] = ["", null];
  const tick = () => id && setText(view, `${id}, ${endsAt === null ? "ended" : `${Math.max(0, Math.round((endsAt - Date.now()) / 1000))} s left`}`);
  const timer = setInterval(tick, 1000);
  leaving.signal.addEventListener("abort", () => clearInterval(timer));
  async function look(lease) {
    const seconds = Number((await read("lease/timetolive", { ID: lease })).TTL || 0);
    [id, endsAt] = [BigInt(lease).toString(16), seconds < 0 ? null : Date.now() + 1000 * seconds];
    tick();
  }
  return { view, look };
}

// Returns a function that shows the buttons for a version of the key. The buttons are replaced only if different ones are needed,
// because replacing a button loses the focus, and any click that is in progress.
function actionsIn(view, key, revision) {
  let [pair, shownKind] = [null, null];
  function actions(readOnlyReason) {
    if (revision) {
      const now = make("a", { href: linkTo("key", key), textContent: "Show the current state" });
      return mayChange ? [now, button("Restore this", () => restore(key, "", revision))] : [now];
    }
    if (!mayChange) return [];
    if (!pair) return [button("Create", () => edit(key, null))];
    const deletion = button("Delete", () => remove(pair));
    if (readOnlyReason) return [deletion, make("span", { className: "muted" }, `${readOnlyReason}, so it cannot be edited here. Use clientctl put.`)];
    return [button("Edit", () => edit(key, pair)), deletion];
  }
  return (latest) => {
    pair = latest;
    const readOnlyReason = pair ? whyNotEditable(pair.value) : "", kind = pair ? readOnlyReason : "absent";
    if (kind !== shownKind) view.replaceChildren(...actions(readOnlyReason));
    shownKind = kind;
  };
}

function versionOf(key, change, isDeleted, before, shownAt) {
  const size = isDeleted ? "deleted" : sizeOf(change.value);
  const entry = make("details", {}, make("summary", { textContent: `Revision ${number.format(change.mod_revision)}: ${size}` }));
  const link = make("a", { href: linkTo("key", key, String(shownAt)), textContent: "Show this version" });
  entry.addEventListener("toggle", () => entry.append(difference(before, isDeleted ? null : change.value), link), { once: true });
  return entry;
}

async function showKey(key, revision) {
  const facts = make("dl"), value = make("section"), past = make("div"), actions = make("div", { className: "actions" });
  const state = make("p", { className: "muted", textContent: "Reading the history …" });
  const gone = make("p", { className: "muted" }), news = make("p", { role: "status" }), lease = leaseClock();
  const showActions = actionsIn(actions, key, revision);
  let [shownRevision, last, wake] = [null, null, () => {}];
  async function refresh() {  // returns the cluster's revision
    let found = await range(key, "", { keys_only: shownRevision !== null, revision: revision || "0" });
    if ((found.pairs[0]?.mod_revision ?? "0") !== shownRevision) {
      if (shownRevision !== null) found = await range(key, "", { revision: revision || "0" });
      const [pair] = found.pairs;
      shownRevision = pair?.mod_revision ?? "0";
      facts.replaceChildren(...(pair ? factsOf(pair, lease.view) : []));
      value.replaceChildren(pair ? valueView(pair.value) : make("p", { className: "muted", textContent: "The key does not exist." }));
      showActions(pair);
    }
    if (found.pairs[0]?.lease) await lease.look(found.pairs[0].lease);
    return found.revision;
  }
  const openedAt = await untilAnswered(refresh);
  currentAt = new Date();
  $("shown").replaceChildren(pathOf(key, revision), news, facts, value, actions, make("h3", { textContent: "History, newest first" }), state, past, gone);
  if (resumesFocus && document.activeElement === document.body) actions.querySelector("button")?.focus();
  function take(change, isDeleted, shownAt) {
    if (!revision && change.mod_revision > openedAt) {
      setText(news, `This key was ${isDeleted ? "deleted" : "changed"} at revision ${number.format(change.mod_revision)}, while this page was open.`);
      wake();
    }
    if (isDeleted && last === null) return;  // a deletion with no earlier version to show
    past.prepend(versionOf(key, change, isDeleted, last, shownAt));
    last = isDeleted ? null : change.value;
    state.hidden = true;
    if (past.children.length > LISTED) {
      past.lastChild.remove();
      gone.textContent = NOT_ALL;
    }
  }
  await Promise.all([
    keepCurrent((wakeNext) => { wake = wakeNext; return refresh(); }),
    follow(key, "", undefined, take, () => { state.textContent = "There are no changes in the retained history."; }, (oldest) => { gone.textContent = compactedAt(oldest); }),
  ]);
}
