// Restores keys to an earlier revision. Restoring many keys takes several transactions.

const EFFECTS = ["deleted", "changed", "created"];  // the most harmful first

let isComparing = false;  // a second click must not open a second dialog

// Finds out what a restore would do. For each effect, the plan has the number of keys, and the names of the first `LISTED` keys.
async function planOf(asked, progress) {
  const plan = { count: 0, leased: 0, seen: "0", ...Object.fromEntries(EFFECTS.map((effect) => [effect, { count: 0, names: [] }])) };
  for (let key = asked.key; key;) {
    progress(plan.count);
    const part = await untilAnswered(() => read("keys/changed", { ...asked, key, revision: plan.seen }));
    for (const { key: name, was_there: was, is_there: is } of part.keys || []) {
      const group = plan[!was ? "deleted" : is ? "changed" : "created"];
      if (group.count++ < LISTED) group.names.push(atob(name));
      plan.count++;
    }
    plan.leased += Number(part.leased || 0);
    plan.seen = part.revision;
    key = part.next;
  }
  return plan;
}

function planView(plan, revision) {
  const entryOf = (name, effect) => {
    const entry = make("details", {}, make("summary", {}, nameView(name), ` will be ${effect}`));
    entry.addEventListener("toggle", async () => {
      if (!entry.open) return;
      const values = [plan.seen, revision].map(async (at) => (await range(name, "", { revision: at })).pairs[0]?.value ?? null);
      entry.replaceChildren(entry.firstChild, await Promise.all(values).then((both) => difference(...both), (error) => sentence(reasonOf(error))));
    });
    return entry;
  };
  return EFFECTS.flatMap((effect) => {
    const { count, names } = plan[effect], entries = names.map((name) => entryOf(name, effect));
    if (count > names.length) entries.push(make("p", { className: "muted" }, `In addition, ${keys(count - names.length)} will be ${effect}.`));
    return count ? [make("div", {}, ...entries)] : [];
  });
}

// Returns the number of keys whose first change after the plan was the planned one, whichever client made it. Returns null if the
// history cannot tell.
async function changedAsPlanned(asked, plan) {
  const names = new Set(EFFECTS.flatMap((effect) => plan[effect].names)), next = new Map();
  if (names.size < plan.count) return null;
  const isWhole = await replay(atob(asked.key), atob(asked.range_end), Number(plan.seen) + 1, ({ key, value }, isDeleted) => {
    if (names.has(key) && !next.has(key)) next.set(key, isDeleted ? null : value);
  });
  if (!isWhole) return null;
  let count = 0;
  for (const [name, value] of next) {
    const { pairs: [past] } = await untilAnswered(() => range(name, "", { revision: asked.past_revision }));
    if (value === (past?.value ?? null)) count++;
  }
  return count;
}

// Executes the plan. Returns the final message, or nothing if the restore was refused without any effect.
async function carryOut(asked, plan, tell) {
  let [restored, result] = [0, null];
  for (let key = asked.key; key; key = result.reply?.next) {
    tell(`Restoring … ${number.format(restored)} of ${keys(plan.count)}`);
    result = await change("keys/take-back", { ...asked, revision: plan.seen, key });
    restored += Number(result.reply?.reverted || 0);
  }
  if (restored === plan.count) return "Restored.";
  const reason = result.error && reasonOf(result.error);
  const doubt = {
    [DONE]: "The others had been modified in the meantime.", [REFUSED]: `The rest were refused: ${reason}.`, [UNKNOWN]: `It is not known whether the last step was applied: ${reason}.`,
  }[result.outcome];
  const confirmed = restored ? `Restored at least ${number.format(restored)} of ${keys(plan.count)}.` : "No key is known to have been restored.";
  const isInterrupted = result.outcome === UNKNOWN, progress = `${confirmed} ${isInterrupted ? doubt : ""} Comparing again …`;
  let count;
  try {
    ({ count } = await planOf(asked, () => tell(progress)));
  } catch (error) {
    if (error.code !== OUT_OF_RANGE) throw error;
    return `${confirmed} The restore cannot continue, because that revision has been compacted.`;
  }
  if (!count) return "No key differs from that revision now.";
  const matching = await changedAsPlanned(asked, plan), rest = `Still to restore: ${keys(count)}.`;
  if (matching === 0 && result.outcome === REFUSED) return tell(`Nothing was restored: ${reason}.`);
  // The cause of an interruption is over by now, since the comparison has succeeded.
  const why = isInterrupted ? "The restore was interrupted." : doubt;
  if (matching === restored) return `Restored ${number.format(restored)} of ${keys(plan.count)}. ${why} ${rest}`;
  if (matching === plan.count) return `The keys have had their earlier values, perhaps from another client, but ${keys(count)} ${count === 1 ? "has" : "have"} been written since.`;
  return `${confirmed} ${why} ${rest}`;
}

async function restore(key, end, revision, onlyDeleted = false, withLeased = false) {
  if (isComparing || document.querySelector("dialog[open]")) return;
  isComparing = true;
  const asked = { key: btoa(key || "\0"), range_end: btoa(end), past_revision: revision, only_deleted: onlyDeleted, with_leased: withLeased };
  const plan = await planOf(asked, (count) => say(count ? `Comparing … ${keys(count)} so far` : "Comparing …")).finally(() => { isComparing = false; });
  const include = button("Include them, without their leases", () => {
    include.closest("dialog")?.close();
    return restore(key, end, revision, onlyDeleted, true);
  });
  const leftOut = plan.leased ? [`Left out: ${keys(plan.leased)} with a lease. A restored lock would never be released. `, include] : [];
  if (!plan.count) {
    $("say").replaceChildren(...(plan.leased ? leftOut : [onlyDeleted ? "All of these keys exist again." : "Nothing differs from that revision."]));
    include.focus({ preventScroll: true });
    return;
  }
  say("");
  const deleted = make(plan.deleted.count ? "strong" : "span", {}, `delete ${keys(plan.deleted.count)}`);
  const totals = make("p", { className: "totals" }, `This will create ${keys(plan.created.count)}, change ${keys(plan.changed.count)} and `, deleted, ".");
  await changeDialog({
    title: [`Restore ${keys(plan.count)} to revision ${number.format(revision)}?`],
    parts: [totals, make("p", {}, ...leftOut), ...planView(plan, revision)],
    verb: "Restore",
    isDestructive: plan.deleted.count > 0,
    act(tell, goTo) {
      goTo(linkTo(end ? "in" : "key", key));
      return carryOut(asked, plan, tell);
    },
  });
}
