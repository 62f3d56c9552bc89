const $ = (id) => document.getElementById(id);
let leaving = new AbortController();  // aborts the calls of the previous view

// Text. Keys are strings with one character for each byte, and all text is set as text.

function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(bytes, (it) => it.charCodeAt(0)));
  } catch {
    return null;
  }
}

function hex(byte) {
  return byte.charCodeAt(0).toString(16).padStart(2, "0");
}

function nameOf(bytes) {
  const text = textOf(bytes);
  return text !== null && !/\p{C}/u.test(text) ? text : bytes.replace(/[^ -~]/g, (byte) => `\\x${hex(byte)}`);
}

function byteSize(bytes) {  // as clientctl writes it
  const power = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), 4), value = bytes / 1000 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

function make(kind, properties = {}, ...children) {
  const made = Object.assign(document.createElement(kind), properties);
  made.append(...children);
  return made;
}

function confirmed(title, parts, done, hasText = () => false) {
  return new Promise((resolve) => {
    const form = $("answer"), cancel = make("button", { type: "button", textContent: "Cancel", onclick: () => $("ask").close("") });
    form.replaceChildren(make("h2", { textContent: title }), ...parts, make("div", { className: "actions" }, make("button", { textContent: done, value: "done", className: done === "Delete" ? "confirm destructive" : "confirm" }), cancel));
    $("ask").onkeydown = (event) => {
      if (event.key === "Escape" && hasText() && !confirm("Give up what you have typed?")) event.preventDefault();
    };
    $("ask").returnValue = "";
    $("ask").onclose = () => resolve($("ask").returnValue === "done");
    $("ask").showModal();
  });
}

// Calls, by etcd's JSON API.

const NO_ANSWER = "The proxy does not answer.";
const USER_EMPTY = "etcdserver: user name is empty";  // etcd's errors have no reason: the text is part of its protocol.
const PERMISSION_DENIED = 7, OUT_OF_RANGE = 11, NOT_SERVED = 12, UNAVAILABLE = 14, UNAUTHENTICATED = 16;

function withoutAnswer(error) {
  return error.name === "AbortError" ? error : Object.assign(new Error(NO_ANSWER), { code: UNAVAILABLE, isUnanswered: true });
}

async function ask(path, body, signal = leaving.signal) {
  const headers = { "content-type": "application/json", ...(token && { authorization: token }) };
  const options = { method: "POST", body, headers, signal, cache: "no-store" };
  const response = await fetch(`v3/${path}`, options).catch((error) => { throw withoutAnswer(error); });
  if (response.ok) return response;
  const answer = await response.json().catch(() => ({}));
  if (response.status === 404 && !answer.code) throw Object.assign(new Error("Keys are not served at this address. Open /keys at the proxy's address for clients (--listen-addr)."), { code: NOT_SERVED });
  const reason = response.headers.get("raftd-reason")?.split("?")[0];
  throw Object.assign(new Error(answer.message || `The proxy says: ${response.status}`), { code: answer.code, reason });
}

async function call(path, request) {
  return (await ask(path, JSON.stringify(request))).json();
}

function wantsUser(error) {
  return error.code === UNAUTHENTICATED || error.message === USER_EMPTY;
}

// The user. The token lasts as long as the tab, on both pages and over reloads; the password is never stored.

let hasUsers = false;
let { token = "", user = "" } = storedSession();

function storedSession() {
  try {
    return JSON.parse(sessionStorage.getItem("raftd")) || {};
  } catch {
    return {};  // the browser blocks storage
  }
}

function setToken(fresh) {
  token = fresh;
  try {
    sessionStorage.setItem("raftd", JSON.stringify(token ? { token, user } : {}));
  } catch { /* a reload then signs out */ }
  showUser();
}

function showUser() {
  $("sign").hidden = !hasUsers;
  $("sign").textContent = token ? `Sign out ${user}` : "Sign in";
}

async function askUser() {  // false if it is cancelled
  const name = make("input", { value: user, required: true, autocomplete: "username" });
  const password = make("input", { type: "password", autocomplete: "current-password" }), note = make("p", { role: "alert" });
  const parts = [note, make("label", {}, "Name ", name), make("label", {}, "Password ", password)];
  while (await confirmed("Sign in", parts, "Sign in")) {
    try {
      const answer = await call("auth/authenticate", { name: name.value, password: password.value });
      user = name.value;
      setToken(answer.token);
      return true;
    } catch (error) {
      if (error.name === "AbortError") throw error;
      note.textContent = error.message;
    }
  }
  return false;
}

async function signInOrOut() {  // false if nothing has changed
  if (!token) return askUser();
  setToken("");
  return true;
}
