// Calls etcd's JSON API. A failed call throws an Error with gRPC's `code`, and the reply's `outcome` and `reason` if it has them.

const CALL_MS = 30_000;  // longer than a running proxy's own timeout
const USER_EMPTY = "etcdserver: user name is empty";  // etcd's errors have no `reason`, so they are recognized by their text
const OVER_GRPC_LIMIT = "grpc: received message larger than max";
const DEADLINE_EXCEEDED = 4, PERMISSION_DENIED = 7, OUT_OF_RANGE = 11, NOT_SERVED = 12, UNAVAILABLE = 14, UNAUTHENTICATED = 16;

function failure(message, properties) {
  return Object.assign(new Error(message), properties);
}

function withoutAnswer(error) {
  if (error.name === "AbortError") throw error;
  throw failure("the proxy is not responding", { code: UNAVAILABLE });
}

async function ask(path, body, signal) {
  const headers = { "content-type": "application/json", ...(token && { authorization: token }) };
  const response = await fetch(`v3/${path}`, { method: "POST", body, headers, signal, cache: "no-store" }).catch(withoutAnswer);
  if (response.ok) return response;
  const { code, message } = await response.json().catch(() => ({}));
  if (response.status === 404 && !code) throw failure("Keys are not served at this address. Open /keys on the proxy's client address (--listen-addr).", { code: NOT_SERVED });
  if (!code) throw failure(`the proxy is not responding (HTTP ${response.status})`, { code: UNAVAILABLE });  // a load balancer has answered instead
  // A request far over the limit is refused by the node's gRPC layer, which reports no outcome.
  if (message?.startsWith(OVER_GRPC_LIMIT)) throw failure("request is too large", { code, outcome: "not-done" });
  throw failure(message, { code, outcome: response.headers.get("outcome"), reason: response.headers.get("raftd-reason")?.split("?")[0] });
}

function inTime(...signals) {
  return AbortSignal.any([...signals, AbortSignal.timeout(CALL_MS)]);
}

async function call(path, request, ...signals) {
  return (await ask(path, JSON.stringify(request), inTime(...signals))).json().catch(withoutAnswer);
}

function isOutage(error) {
  return error.code === UNAVAILABLE || error.code === DEADLINE_EXCEEDED;
}

function isAboutCertificate(error) {
  return ["admin-needed", "certificate-refused", "certificate-revoked"].includes(error.reason);
}

function wantsUser(error) {
  return (error.code === UNAUTHENTICATED && !isAboutCertificate(error)) || error.message === USER_EMPTY;
}

// Describes an error in plain words that can follow a colon.
function reasonOf(error) {
  if (wantsUser(error)) return "you are not logged in";
  if (error.code === PERMISSION_DENIED && !isAboutCertificate(error)) return "you do not have permission to do this";
  return error.message.replace(/^(etcdserver: |mvcc: |proxyd: )+|\.$/g, "").replace(/^no leader$/, "the cluster has no leader");
}

function sentence(text) {
  return `${text[0].toUpperCase()}${text.slice(1)}.`;
}
