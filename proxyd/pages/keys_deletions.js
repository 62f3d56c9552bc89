// The list of what was deleted in a folder.

// Returns the innermost folder that contains both keys, or `prefix` if that is longer.
function sharedFolder(one, other, prefix) {
  const folder = folderOf(one.slice(0, sameCharacters(one, other)));
  return folder.length > prefix.length ? folder : prefix;
}

async function showDeleted(prefix, container) {
  // There is a row for each revision that deleted keys. The row names the innermost folder that contained all those keys.
  const rows = make("tbody"), state = make("p", { className: "muted", textContent: "Reading the history …" });
  const deletions = new Map(), times = new Map();
  let drawing = 0;
  const gone = make("p", { className: "muted" });
  container.replaceChildren(make("h3", { textContent: "Deleted keys, newest first" }), make("section", {}, state, make("table", { className: "deletions" }, rows)), gone);
  function draw() {
    drawing = 0;
    state.hidden = deletions.size > 0;
    rows.replaceChildren(...[...deletions].reverse().map(([revision, { count, folder }]) => {
      const before = String(revision - 1), isOne = count === 1;
      const link = make("a", { href: linkTo(isOne ? "key" : "in", folder, before), title: "As it was before" }, !isOne && folder === prefix ? make("i", {}, "in this folder") : nameIn(prefix, folder));
      const time = times.get(revision) ? `, ${new Date(1000 * times.get(revision)).toLocaleString()}` : "";
      const details = make("td", { textContent: `${isOne ? "" : `${keys(count)}, `}revision ${number.format(revision)}${time}` });
      if (mayChange) details.append(" ", button("Restore", () => restore(folder, isOne ? "" : endOf(folder), before, true)));
      return make("tr", {}, make("td", {}, link), details);
    }));
    askTimes().catch(() => {});  // the list is useful even without the times
  }
  // Fetches the time of each revision. The nodes remember when they first saw a revision.
  async function askTimes() {
    const revisions = [...deletions.keys()].filter((revision) => !times.has(revision));
    for (const revision of times.keys()) if (!deletions.has(revision)) times.delete(revision);
    if (!revisions.length) return;
    for (const revision of revisions) times.set(revision, 0);
    const { servers = [] } = await read("table/report", { revisions });
    const seen = servers.flatMap(({ node }) => Object.entries(node?.revision_times_s || {}));
    for (const [revision, seconds] of seen) times.set(revision, Math.min(times.get(revision) || Infinity, Number(seconds)));
    if (seen.length) drawing ||= setTimeout(draw, DRAWING_MS);
  }
  await follow(prefix || "\0", endOf(prefix), ["NOPUT"], ({ key, mod_revision: revision }) => {
    const found = deletions.get(revision) || { count: 0, folder: key };
    if (found.count++) found.folder = sharedFolder(found.folder, key, prefix);
    deletions.set(revision, found);
    if (deletions.size > LISTED) {
      deletions.delete(deletions.keys().next().value);
      gone.textContent = NOT_ALL;
    }
    drawing ||= setTimeout(draw, DRAWING_MS);
  }, () => { state.textContent = "There are no deletions in the retained history."; }, (oldest) => { gone.textContent = compactedAt(oldest); });
}
