// Reads and watches. They end with the view.

function endOf(prefix) {  // the first key after all that begin so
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

async function follow(key, end, filters, take, caughtUp, compacted, { since = 1, signal = leaving.signal } = {}) {
  // Calls `take` with each event there is, for as long as the view is there, and `caughtUp` after those of the past.
  // `compacted` receives the first revision that has any. For one key, `take` has what it was then, too.
  for (let pauseMs = 0; ;) {
    signal.throwIfAborted();
    await visibleAfter(pauseMs);
    pauseMs = PAUSE_MS;
    // A browser has few connections for all its tabs: a hidden one keeps none.
    const watch = new AbortController();
    document.addEventListener("visibilitychange", () => { if (document.hidden) watch.abort(); }, { signal: watch.signal });
    connection.addEventListener("back", () => watch.abort(), { signal: watch.signal });  // its connection may be dead
    try {
      const create = { key: btoa(key), range_end: btoa(end), start_revision: String(since), filters };
      // The second request is answered when all events have been sent.
      const body = JSON.stringify({ create_request: create }) + JSON.stringify({ progress_request: {} });
      for await (const { result, error } of linesOf(await ask("watch", body, AbortSignal.any([signal, watch.signal])))) {
        if (error) throw failure(error.message, { code: error.code });
        if (result.compact_revision) {
          // This watch has ended, and its answer has not. The next one begins after the compaction.
          const oldest = Number(result.compact_revision);
          if (oldest < since) { since = oldest; break; }  // a cluster that was restored, and is not so far yet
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
      // Another compaction may be faster than the look at the last one.
      if (!watch.signal.aborted && !isOutage(error) && error.code !== OUT_OF_RANGE) throw error;
    } finally {
      watch.abort();
    }
  }
}

// Calls `take` with the events from `since` up to now, or until it returns true. Returns false if a compaction has hidden some.
async function replay(key, end, since, take) {
  const over = new AbortController(), signal = AbortSignal.any([leaving.signal, over.signal]);
  let [isWhole, hasTaken] = [true, false];
  function taking(...event) {
    hasTaken = true;
    if (take(...event)) over.abort();
  }
  // A key whose version at the compaction is older than `since` has lost no event.
  const compacted = () => { isWhole &&= !end && !hasTaken; };
  await follow(key, end, undefined, taking, () => over.abort(), compacted, { since, signal }).catch((error) => {
    if (!over.signal.aborted) throw error;
  });
  return isWhole;
}

function refusalOf(reason) {  // etcd cancels a watch with the text of a Go error
  const [, name, message = reason] = /^rpc error: code = (\w+) desc = (.*)/s.exec(reason) || [];
  return failure(message, { code: { PermissionDenied: PERMISSION_DENIED, Unauthenticated: UNAUTHENTICATED, Unavailable: UNAVAILABLE }[name] });
}

async function* linesOf(response) {  // each with JSON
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
