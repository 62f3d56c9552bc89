// The status page: polls the proxy, and shows the state of the cluster.

const PERIOD_MS = 1000;
const TIMEOUT_MS = 3000;
const USAGE_MS = 3000;
const USAGE_ROWS = 3;       // the number of top clients and prefixes to request for each measure

const STATES = {
  healthy: ["good", "Healthy"],
  behind: ["warning", "Far behind"],
  joining: ["warning", "Joining"],
  leaving: ["warning", "Stopping"],
  leaderless: ["bad", "No contact with a leader"],
  silent: ["bad", "Silent"],
  unresponsive: ["bad", "Not responding to calls"],
  unreachable: ["bad", "Not reachable"],
};
const ALARMS = {
  NOSPACE: "the cluster refuses new data until space is freed",
  CORRUPT: "its data differs from the other members'",
};

let status = null;
let pollError = "";  // why the last poll failed; empty if it succeeded

// Like `replaceChildren`, but keeps the nodes that have not changed, so that a text selection in them survives.
function patch(element, ...children) {
  while (element.childNodes.length > children.length) element.lastChild.remove();
  for (const [at, fresh] of children.entries()) {
    const old = element.childNodes[at];
    if (!old) element.append(fresh);
    else if (old.cloneNode().isEqualNode(fresh.cloneNode())) patch(old, ...fresh.childNodes);
    else old.replaceWith(fresh);
  }
}

function withoutQuorum({ voters, answering, needed, remedy, verdict, is_electing }) {
  const advice = remedy ? sentence(remedy) : "Run clientctl doctor to see why the other members are not part of the quorum.";
  if (!answering) return ["No node answers", `${status.reason ? sentence(status.reason) : "All nodes are down, or unreachable from this proxy."} ${advice}`];
  if (answering < needed) return [`${verdict.startsWith("may") ? "The quorum may be lost" : "No quorum"}: ${answering} of ${voters} voters ${answering === 1 ? "answers" : "answer"}, and ${needed} are needed`, advice];
  if (is_electing) return ["No leader is known", `Requests wait for an election.${remedy ? ` If this persists, ${remedy}.` : ""}`];
  return [`No quorum: fewer than ${needed} of ${voters} voters are keeping up`, advice];
}

function judgement() {
  if (pollError) return ["bad", "The proxy is not responding", pollError];
  const { members, leader, alarms, reason, quorum } = status;
  const ill = members.filter((member) => member.state !== "healthy" && member.state !== "joining");
  const joining = members.filter((member) => member.state === "joining").map((member) => member.name);
  const several = members.length > 1;
  const illness = !ill.length ? "" : several ? `${ill.length} of ${members.length} members not healthy` : "it is not healthy";
  if (!members.length) return ["bad", "No node has answered yet", reason || "The proxy keeps trying."];
  if (quorum.tolerated_failures < 0) return ["bad", ...withoutQuorum(quorum)];
  if (leader === null) return ["bad", "No leader is known", "Requests wait for an election."];
  const raised = (alarms || []).map(({ alarm, member }) => `${alarm} on ${member}: ${ALARMS[alarm] || "see the documentation"}.`);
  if (raised.length) return ["bad", `${leader} leads, with an alarm`, raised.join(" ")];
  const unsure = alarms === null ? "The leader has not reported its alarms." : "";
  if (illness) return ["warning", `${leader} leads, ${illness}`, `The cluster ${quorum.verdict}. ${unsure}`];
  if (joining.length) return ["warning", `${leader} leads, ${joining.join(", ")} joining`, unsure];
  return [unsure ? "warning" : "good", several ? `${leader} leads, all ${members.length} members healthy` : `${leader} leads, alone`, unsure];
}

function cell(kind, text, below = "") {
  const element = document.createElement(kind);
  element.textContent = text;
  element.role = { th: "rowheader", td: "cell" }[kind] || null;  // a table that CSS lays out as a grid loses its implicit roles
  if (below) element.append(Object.assign(document.createElement("small"), { textContent: below }));
  return element;
}

function rowOf(member) {
  const [look, state] = STATES[member.state];
  const row = document.createElement("tr");
  row.role = "row";
  const heard = member.heard_ago_s === null ? "no contact yet" : `last contact ${ago(member.heard_ago_s * 1000)} ago`;
  const role = cell("td", { leader: "Leader", follower: "Follower" }[member.role] || "–", member.version ? `version ${member.version}` : "");
  if (member.role === "leader") role.className = "leader";
  const health = cell("td", state, look === "bad" && member.state !== "leaderless" ? heard : "");
  health.className = look;
  const behind = cell("td", member.entries_behind === null ? "–" : count.format(member.entries_behind));
  if (member.entries_behind !== null) behind.className = "behind";
  const trip = cell("td", member.round_trip_s === null ? "–" : duration(member.round_trip_s), member.is_nearest ? "serves reads" : "");
  const reads = cell("td", count.format(member.reads));
  reads.className = "served";
  row.append(cell("th", member.name, member.client_urls.join(" ")), role, health, behind, trip, reads);
  return row;
}

function backupAge(seconds) {
  // If a backup cannot be restored, its uploader reports that it is complete up to 1970, which gives a huge age.
  return seconds > 1e9 ? "lost" : `${count.format(Math.round(seconds))} s old`;
}

function showFacts() {
  const { counters, term, revision, cluster_id, version, proxy, quorum } = status;
  const known = (value) => (value ? `${count.format(value)}${quorum.answering ? "" : ", at last contact"}` : "unknown");
  const facts = {
    "Quorum": quorum.is_electing ? "is electing a leader" : quorum.verdict, "Term": known(term), "Revision": known(revision),
    "Leaders seen": count.format(counters.leader_changes), "Watches": count.format(counters.watches),
    "Alarms": status.alarms === null ? "unknown" : status.alarms.map((raised) => raised.alarm).join(" ") || "none",
    "Backup": typeof status.backup_age_s === "number" ? backupAge(status.backup_age_s) : "none reported",
    "Cluster": cluster_id, "Proxy": `${version}, ${proxy}`,
  };
  if (status.plaintext_networks?.length) facts["Plaintext allowed on"] = status.plaintext_networks.join(", ");
  patch($("facts"), ...Object.entries(facts).map(([name, value]) => {
    const pair = document.createElement("div");
    pair.append(cell("dt", name), cell("dd", value));
    return pair;
  }));
}

function showState() {
  if (!status && !pollError) return;
  const [look, state, why] = judgement();
  $("state").className = look;
  setText($("state"), state);
  setText($("why"), why);
  $("why").hidden = !why;
  document.title = `${state} – raftd`;
  $("data").classList.toggle("old", Boolean(pollError));
  if (status) setText($("age"), `Data from ${status.time}, ${ago(performance.now() - samples.at(-1).at)} old`);
}

function showUsage(id, heading, columns, rows, nameCell) {
  const headings = [heading, ...columns.map(([unit]) => unit[0].toUpperCase() + unit.slice(1))];
  patch($(id).tHead, make("tr", { role: "row" }, ...headings.map((text) => make("th", { role: "columnheader", textContent: text }))));
  patch($(id).tBodies[0], ...rows.map((row) => make("tr", { role: "row" }, nameCell(row), ...columns.map(([unit, field, format]) => {
    const figure = cell("td", format(row[field] || 0));
    figure.dataset.unit = unit;
    figure.classList.toggle("zero", !row[field]);
    return figure;
  }))));
  $(id).parentElement.hidden = !rows.length;
}

function showTop({ clients = [], prefixes = [] }) {
  const text = (name = "") => name.replace(/\p{C}/gu, "\ufffd");
  const [calls, watches, refusals] = [["calls/s", "calls_per_second", rate], ["watches", "watches", count.format], ["refused/s", "refusals_per_second", rate]];
  const traffic = [["in/s", "received_bytes_per_second", byteSize], ["out/s", "sent_bytes_per_second", byteSize]];
  showUsage("clients", "Client", [calls, ...traffic, watches, ["connections", "connections", count.format], refusals], clients,
    ({ name, address = "" }) => cell("th", text(name), name.endsWith(address) ? "" : text(address)));
  showUsage("prefixes", "Key prefix", [calls, ["traffic/s", "bytes_per_second", byteSize], watches, refusals], prefixes,
    ({ prefix, client }) => cell("th", nameOf(atob(prefix)), `mostly by ${text(client)}`));
}

let servesUsers = true;
let isUsageRefused = false;  // asking again would only fill the server's logs

async function pollUsage() {
  try {
    const response = await ask("usage/top", JSON.stringify({ rows: USAGE_ROWS }), AbortSignal.timeout(TIMEOUT_MS));
    showTop(await response.json().catch(withoutAnswer));
    setText($("no-usage"), "");
  } catch (error) {
    showTop({});
    if (wantsUser(error)) setToken("");
    const needsRoot = wantsUser(error) || error.code === PERMISSION_DENIED;
    isUsageRefused = needsRoot || error.code === NOT_SERVED;
    if (error.code === NOT_SERVED) {
      servesUsers = false;
      setText($("no-usage"), "Clients are not listed on this port. Open /status on the proxy's client address (--listen-addr).");
    } else if (needsRoot && hasUsers && !isAboutCertificate(error)) setText($("no-usage"), "Log in as a user with the root role to see them.");
    else setText($("no-usage"), sentence(reasonOf(error)));
  }
}

async function runUsage() {
  for (;;) {
    if (status && !isUsageRefused && !document.hidden) await pollUsage();
    await new Promise((resolve) => { setTimeout(resolve, status ? USAGE_MS : PERIOD_MS / 10); });
  }
}

async function poll() {
  try {
    const response = await fetch("status.json", { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw failure(`Its address returns HTTP ${response.status}. This page keeps polling.`, { isAnswer: true });
    status = await response.json();
    status.time = new Date().toLocaleTimeString();
    pollError = "";
  } catch (error) {
    pollError = error.isAnswer ? error.message : "It has stopped, or cannot be reached from here. This page keeps polling.";
    return;
  }
  samples.push(sampleOf(status, performance.now()));
  while (samples.at(-1).at - samples[0].at > CHART_MS) samples.shift();
  $("data").hidden = !status.members.length;
  patch($("members"), ...status.members.map(rowOf));
  hasUsers = status.has_users && servesUsers;
  showUser();
  showFacts();
  for (const chart of charts) chart.draw();
}

async function run() {
  for (;;) {
    const pause = new Promise((resolve) => { setTimeout(resolve, PERIOD_MS); });
    await poll();
    showState();
    await pause;
  }
}

const charts = CHARTS.map((options) => new Chart(options));
setInterval(showState, PERIOD_MS);  // updates the data's age even while a poll is slow
$("to-status").ariaCurrent = "page";
$("sign").onclick = async () => {
  if (!await signInOrOut()) return;
  isUsageRefused = false;
  await pollUsage();
};
run();
runUsage();
