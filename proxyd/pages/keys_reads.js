// Reads and watches. They are aborted when the view is left.

// Returns the first key after all keys with this prefix.
function endOf(prefix) {
  const kept = prefix.replace(/\xff+$/, "");
  return kept ? kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1) : "\0";
}

function read(path, request) {
  return call(path, request, leaving.signal);
}

async function range(key, end, options = {}) {
  const found = await read("kv/range", { key: btoa(key), range_end: btoa(end), ...options });
  const pairs = (found.kvs || []).map((pair) => ({ ...pair, key: atob(pair.key), value: atob(pair.value || "") }));
  return { pairs, more: Boolean(found.more), count: Number(found.count || 0), revision: Number(found.header.revision) };
}

// Watches a key or a range until the view is left. Calls `take` with each event, past and new, and `caughtUp` after the past events.
// If the history is compacted, calls `compacted` with the oldest remaining revision. For a single key, `take` then also gets the
// key's state at that revision.
async function follow(key, end, filters, take, caughtUp, compacted, { since = 1, signal = leaving.signal } = {}) {
  for (let pauseMs = 0; ;) {
    signal.throwIfAborted();
    await visibleAfter(pauseMs);
    pauseMs = PAUSE_MS;
    // A browser shares a few connections among all its tabs, so a hidden tab closes its watch.
    const watch = new AbortController();
    document.addEventListener("visibilitychange", () => { if (document.hidden) watch.abort(); }, { signal: watch.signal });
    connection.addEventListener("back", () => watch.abort(), { signal: watch.signal });  // after an outage, the watch's connection may be dead
    try {
      const create = { key: btoa(key), range_end: btoa(end), start_revision: String(since), filters };
      // The second request is answered when all events have been sent.
      const body = JSON.stringify({ create_request: create }) + JSON.stringify({ progress_request: {} });
      for await (const { result, error } of linesOf(await ask("watch", body, AbortSignal.any([signal, watch.signal])))) {
        if (error) throw failure(error.message, { code: error.code });
        if (result.compact_revision) {
          // The watch has ended, although its HTTP response is still open. Start a new watch after the compacted revisions.
          const oldest = Number(result.compact_revision);
          if (oldest < since) { since = oldest; break; }  // the cluster was restored, and has not reached `since` yet
          if (!end) {
            const { pairs: [pair] } = await range(key, end, { revision: String(oldest) });
            if (!pair || Number(pair.mod_revision) >= since) take(pair || { key, mod_revision: oldest }, !pair, oldest);
          }
          compacted(oldest);
          since = oldest + 1;
          pauseMs = 0;
          break;
        }
        if (result.canceled) throw refusalOf(result.cancel_reason);
        if (!result.events && !result.created) caughtUp();
        for (const { type, kv } of result.events || []) {
          take({ ...kv, key: atob(kv.key), value: atob(kv.value || "") }, type === "DELETE", kv.mod_revision);
          since = Number(kv.mod_revision) + 1;
        }
      }
    } catch (error) {
      signal.throwIfAborted();
      // OUT_OF_RANGE means that another compaction overtook the read of the oldest revision above, so try again.
      if (!watch.signal.aborted && !isOutage(error) && error.code !== OUT_OF_RANGE) throw error;
    } finally {
      watch.abort();
    }
  }
}

// Calls `take` with each event from `since` up to now, and stops early if `take` returns true. Returns false if a compaction has
// removed some of the events.
async function replay(key, end, since, take) {
  const over = new AbortController(), signal = AbortSignal.any([leaving.signal, over.signal]);
  let [isWhole, hasTaken] = [true, false];
  function taking(...event) {
    hasTaken = true;
    if (take(...event)) over.abort();
  }
  // A single key has lost no event if its version at the compaction is older than `since`. `follow` has then not called `take`.
  const compacted = () => { isWhole &&= !end && !hasTaken; };
  await follow(key, end, undefined, taking, () => over.abort(), compacted, { since, signal }).catch((error) => {
    if (!over.signal.aborted) throw error;
  });
  return isWhole;
}

// Converts the reason for a cancelled watch into an Error. As in etcd, the reason is the text of a Go error.
function refusalOf(reason) {
  const [, name, message = reason] = /^rpc error: code = (\w+) desc = (.*)/s.exec(reason) || [];
  return failure(message, { code: { PermissionDenied: PERMISSION_DENIED, Unauthenticated: UNAUTHENTICATED, Unavailable: UNAVAILABLE }[name] });
}

// Yields each line of a streamed response, parsed as JSON.
async function* linesOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let waiting = "";
  for (;;) {
    const { value, done } = await reader.read().catch(withoutAnswer);
    if (done) return;
    const lines = (waiting + value).split("\n");
    waiting = lines.pop();
    for (const line of lines) yield JSON.parse(line);
  }
}
