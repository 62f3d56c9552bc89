// The view of a folder, or of a range of keys.

const PAGE = 100;      // the minimum number of folders and keys that are shown at once
const SIZE_PAGES = 8;  // the most calls for measuring a folder's size; each covers 16,384 keys

async function folderPage(prefix, revision, start) {
  const page = await read("keys/folders", { prefix: btoa(prefix), separator: btoa(separator), start: btoa(start), revision: revision || "0" });
  const entries = (page.entries || []).map(({ name, count, mod_revision: changed }) => ({ name: atob(name), count: Number(count || 0), changed }));
  return { entries, next: atob(page.next || "") };
}

async function rangePage(first, end, revision, start) {
  const { pairs, more } = await range(start || first || "\0", end, { keys_only: true, limit: PAGE, revision: revision || "0" });
  return { entries: pairs.map(({ key, mod_revision: changed }) => ({ name: key, changed })), next: more ? `${pairs.at(-1).key}\0` : "" };
}

function about({ count, changed }) {
  if (changed) return `revision ${number.format(changed)}`;
  return count ? keys(count) : "folder";
}

async function folderSize(name) {
  let [bytes, start] = [0, ""];
  for (let pages = 0; pages < SIZE_PAGES; pages++) {
    const page = await read("usage/sizes", { prefix: btoa(name), live_only: true, start });
    for (const folder of page.folders || []) bytes += Number(folder.live_bytes || 0);
    start = page.next;
    if (!start) return byteSize(bytes);
  }
  return `over ${byteSize(bytes)}`;
}

function detailsLoader(revision) {
  // Sizes and previews can be costly, so they are fetched one at a time, and only for rows that come into view.
  const { signal } = leaving, entries = new Map(), dueAt = new Map();  // `dueAt`: when to reload each row
  let queue = Promise.resolve();
  async function fill(row, { name, changed }, askedAt) {
    signal.throwIfAborted();
    if (changed) {
      const { pairs: [pair] } = await range(name, "", revision ? { revision } : {});
      if (!pair) return;
      row.querySelector(".size").textContent = byteSize(pair.value.length);
      row.querySelector(".preview").textContent = previewOf(pair.value);
    } else if (!revision) {
      // A folder's entry does not show whether its size has changed, so the size is measured periodically. If measuring is slow,
      // it is repeated rarely, and the size is shown with the time of the measurement.
      const size = await folderSize(name), pauseMs = REFRESH_TIMES * (Date.now() - askedAt);
      if (row.className === "deleted") return;
      setText(row.querySelector(".size"), size);
      if (pauseMs > REFRESH_MAX_MS) row.querySelector(".size").append(make("div", { className: "muted" }, `at ${new Date().toLocaleTimeString()}`));
      dueAt.set(row, Date.now() + pauseMs);
    }
  }
  const observer = new IntersectionObserver((seen) => {
    for (const { target: row } of seen.filter((change) => change.isIntersecting)) {
      observer.unobserve(row);
      const askedAt = Date.now();
      queue = queue.then(() => fill(row, entries.get(row), askedAt)).catch((error) => isOutage(error) && dueAt.set(row, 0));  // the list itself reports outages
    }
  });
  signal.addEventListener("abort", () => observer.disconnect());
  return {
    load(row, entry) {
      entries.set(row, entry);
      observer.observe(row);
    },
    reload() {
      for (const [row, at] of dueAt) if (at <= Date.now() && dueAt.delete(row)) observer.observe(row);
    },
  };
}

// Creates the list of a folder's entries. `readPage(name)` returns a page of entries that starts at `name`. The list has a row for
// each entry before `boundary`, or for every entry if `boundary` is empty.
function listOf(prefix, revision, readPage) {
  const rows = make("tbody"), shown = new Map(), details = detailsLoader(revision);
  const state = make("p", { className: "muted", textContent: "Looking …" });
  const more = button("Show more", async () => {
    const last = rows.lastChild;
    more.disabled = true;
    await untilAnswered(() => inTurn(add)).finally(() => { more.disabled = false; });
    (last?.nextSibling ?? rows.lastChild)?.querySelector("a").focus({ preventScroll: true });
  });
  rows.onclick = () => history.replaceState({ rows: shown.size, scrollY }, "");  // lets the Back button restore the position
  const rest = make("p", { className: "muted", hidden: true }, "There are more keys. ", more);
  let [boundary, isBegun, turn] = ["", false, Promise.resolve()];
  // Runs `add` and `compare` one at a time, because both move `boundary`.
  function inTurn(work) {
    turn = turn.catch(() => {}).then(work);
    return turn;
  }
  function put(entry, before) {
    const link = make("a", { href: linkTo(entry.changed ? "key" : "in", entry.name, revision), className: entry.changed ? "key" : "folder" }, nameIn(prefix, entry.name));
    const first = make("td", {}, link, ...(entry.changed ? [make("div", { className: "preview", dir: "auto" })] : []));
    const row = make("tr", {}, first, make("td", { className: "size" }), make("td", { textContent: about(entry) }));
    details.load(row, entry);
    shown.set(entry.name, rows.insertBefore(row, before));
    return row;
  }
  // Sets a row's class and its last cell. Returns true if the row has changed.
  function mark(row, kind, text) {
    if (row.lastChild.textContent === text) return false;
    row.className = kind;
    row.lastChild.textContent = text;
    for (const detail of row.querySelectorAll(".size, .preview")) detail.textContent = "";
    return true;
  }
  function endAt(next) {
    [boundary, isBegun] = [next, true];
    rest.hidden = !next;
    state.hidden = shown.size > 0 || Boolean(next);
    state.textContent = "There is no such key.";
  }
  async function add() {
    const former = isBegun ? null : history.state;
    for (const wanted = former?.rows ?? shown.size + PAGE; shown.size < wanted && (boundary || !isBegun);) {
      const page = await readPage(boundary);
      for (const entry of page.entries) put(entry, null);
      endAt(page.next);
    }
    if (former) scrollTo(0, former.scrollY);
  }
  async function compare() {
    const present = new Map(), isBefore = (name, end) => !end || name < end;
    let end = "";
    do {
      const page = await readPage(end);
      for (const entry of page.entries) present.set(entry.name, entry);
      end = page.next;
    } while (end && isBefore(end, boundary) && present.size < shown.size + PAGE);  // a bulk load may have added many keys
    const hasMore = end || [...present.keys()].some((name) => !isBefore(name, boundary));
    if (hasMore && (!end || !isBefore(end, boundary))) end = boundary;
    let below = null;
    for (const name of [...new Set([...shown.keys(), ...present.keys()])].sort().reverse()) {
      const row = shown.get(name), entry = present.get(name);
      if (!isBefore(name, end)) {
        row?.remove();
        shown.delete(name);
        continue;
      }
      if (!row) put(entry, below).className = "changed";
      else if (!entry) mark(row, "deleted", "deleted");
      else if (mark(row, "changed", about(entry))) details.load(row, entry);
      below = shown.get(name);
    }
    endAt(end);
    details.reload();
  }
  return { view: make("section", {}, state, make("table", {}, rows), rest), refresh: () => inTurn(isBegun && !revision ? compare : add) };
}

function keepListed(list, revision) {
  return revision ? untilAnswered(list.refresh) : keepCurrent(list.refresh);
}

function showFolder(prefix, revision) {
  const list = listOf(prefix, revision, (start) => folderPage(prefix, revision, start));
  const deleted = make("div"), actions = make("div", { className: "actions" });
  if (revision) {
    actions.append(make("a", { href: linkTo("in", prefix), textContent: "Show the current state" }));
    if (mayChange) actions.append(button("Restore all of this", () => restore(prefix, endOf(prefix), revision)));
  } else {
    const opener = button("What was deleted here", () => { opener.remove(); return showDeleted(prefix, deleted); });
    actions.append(...(mayChange ? [button("New key", () => edit(prefix, null))] : []), opener);
  }
  $("shown").replaceChildren(pathOf(prefix, revision), list.view, actions, deleted);
  return keepListed(list, revision);
}

function rangeName(first, end) {
  return ["from ", nameView(first), ...(end === "\0" ? [" on"] : [" to just before ", nameView(end)])];
}

function showRange(first, end, revision) {
  const list = listOf("", revision, (start) => rangePage(first, end, revision, start)), path = pathOf("", revision);
  path.firstChild.after(" › ", ...rangeName(first, end));
  $("shown").replaceChildren(path, list.view);
  return keepListed(list, revision);
}

// Returns whether `ranges` together include all keys from `first` to `end`. Ends are like `range_end` in etcd's requests.
function covers(ranges, first, end) {
  let next = first || "\0";
  for (const range of ranges.toSorted((one, other) => (one.name < other.name ? -1 : 1))) {
    if (range.name > next) break;
    if (range.end === "\0") return true;
    const after = range.end || `${range.name}\0`;
    if (after > next) next = after;
  }
  return end !== "\0" && next >= (end || `${first}\0`);
}

// Lists the keys that the user may read. This is shown instead of a view for which the user lacks permission.
async function showPermitted(bytes, revision) {
  const note = make("p", {}, "You do not have permission to read all of this.");
  $("shown").replaceChildren(pathOf(bytes, revision), note);
  if (!token) {  // the user is identified by a certificate, whose name this page cannot see
    note.append(" Enter a folder or a key that you have access to.");
    return;
  }
  const permissions = await untilAnswered(async () => {
    const { roles = [] } = await read("auth/user/get", { name: user });
    return (await Promise.all(roles.map((role) => read("auth/role/get", { role })))).flatMap(({ perm = [] }) => perm);
  });
  const ranges = permissions.map(({ permType: kind = "READ", key = "", range_end: end = "" }) => ({ kind, name: atob(key), end: atob(end) }));
  const readable = new Map(ranges.filter(({ kind }) => kind !== "WRITE").map((permitted) => [JSON.stringify([permitted.name, permitted.end]), permitted]));
  const rows = [...readable.values()].map(({ name, end }) => {
    const isRange = end && end !== endOf(name), isWritable = covers(ranges.filter(({ kind }) => kind !== "READ"), name, end);
    const link = make("a", { href: linkTo(end ? "in" : "key", name, revision, isRange ? end : "") }, ...(isRange ? rangeName(name, end) : [nameView(name)]));
    return [name, make("tr", {}, make("td", {}, link), make("td", { textContent: isWritable ? "read and write" : "read" }))];
  }).sort(([one], [other]) => (one < other ? -1 : 1)).map(([, row]) => row);
  note.append(rows.length ? " You can read these keys:" : ` The user ${user} cannot read any keys.`);
  if (rows.length) $("shown").append(make("section", {}, make("table", {}, make("tbody", {}, ...rows))));
}
