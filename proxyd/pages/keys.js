// The keys page: shows the view that the URL's fragment names.

async function mayWrite(key) {
  // Probe with a transaction that changes nothing. Servers check permissions for both branches, but without comparisons the failure
  // branch never runs. The probe is a delete, because a put is refused when the cluster is out of space, just when deleting matters.
  try {
    await read("kv/txn", { failure: [{ request_delete_range: { key: btoa(key || "\0") } }] });
    return true;
  } catch (error) {
    if (error.name === "AbortError" || isOutage(error)) throw error;
    return false;  // if anything else is wrong, the first read reports it
  }
}

async function learnAccess(key) {
  const response = await fetch("keys.json", { cache: "no-store", signal: inTime(leaving.signal) }).catch(withoutAnswer);
  if (response.status >= 500) throw failure(`the proxy is not ready (HTTP ${response.status})`, { code: UNAVAILABLE });
  const access = response.ok ? await response.json().catch(withoutAnswer) : {};
  hasUsers = Boolean(access.has_users);
  $("readonly").hidden = !response.ok || access.may_change;
  showUser();
  mayChange = Boolean(access.may_change) && (!hasUsers || await mayWrite(key));
}

function addressed(encoded) {
  try {
    return atob(encoded);
  } catch {
    throw new Error("This URL does not identify a key: part of it is missing or has been changed.");
  }
}

// Validates a revision from the URL. Returns an empty string for the latest revision, which etcd calls 0.
function revisionIn(text) {
  if (!/^\d{0,18}$/.test(text)) throw new Error("The revision in this URL must be a number.");
  return text.replace(/^0+/, "");
}

async function showAddressed() {
  const asked = new URLSearchParams(location.hash.slice(1)), revision = revisionIn(asked.get("rev") || "");
  const bytes = addressed(asked.get("key") || asked.get("in") || ""), end = addressed(asked.get("to") || "");
  separator = asked.get("by") ?? "/";
  $("separator").value = nameOf(separator);
  $("prefix").value = nameOf(bytes);
  $("revision").value = revision;
  if (revision || separator !== "/") $("options").open = true;
  await untilAnswered(() => learnAccess(bytes));
  const key = () => showKey(bytes, revision), folder = () => showFolder(bytes, revision);
  // A user without permission for a folder may still have permission for the key of the same name.
  const views = end ? [() => showRange(bytes, end, revision)] : asked.has("key") ? [key] : bytes ? [folder, key] : [folder];
  for (const view of [...views, () => showPermitted(bytes, revision)]) {
    try {
      return await view();
    } catch (error) {
      if (error.name !== "AbortError") leaveView();  // the failed view is no longer refreshed, so remove it
      if (error.code !== PERMISSION_DENIED) throw error;
      if (!hasUsers) await untilAnswered(() => learnAccess(bytes));  // authentication may have been enabled since
    }
  }
  say("You do not have permission to read this.");
}

function show() {
  resumesFocus = false;
  leaveView();
  say("");
  attempt(showAddressed);  // runs until the view is left
}

$("search").addEventListener("submit", (event) => {
  event.preventDefault();
  separator = bytesOfName($("separator").value);
  const wanted = linkTo("in", bytesOfName($("prefix").value), $("revision").value);
  if (location.hash === wanted) show();
  else location.hash = wanted;
});
$("sign").onclick = async () => { if (await signInOrOut()) show(); };
$("to-keys").ariaCurrent = "page";
addEventListener("hashchange", show);
show();
