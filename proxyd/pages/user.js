// Logging in and out. The token is kept for as long as the tab is open, for both pages and across reloads. The password is never stored.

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
  } catch { /* a reload then logs the user out */ }
  showUser();
}

function showUser() {
  $("sign").hidden = !hasUsers;
  $("sign").textContent = token ? `Log out ${user}` : "Log in";
}

// Shows the login dialog. Returns false if the user cancels it.
async function askUser() {
  const name = make("input", { value: user, required: true, autocomplete: "username" });
  const password = make("input", { type: "password", autocomplete: "current-password" });
  let isSignedIn = false;
  async function act(tell) {
    tell("Logging in …");
    try {
      const answer = await call("auth/authenticate", { name: name.value, password: password.value });
      user = name.value;
      setToken(answer.token);
      isSignedIn = true;
    } catch (error) {
      tell(`You are not logged in: ${reasonOf(error)}.`);
    }
    return isSignedIn;
  }
  await openDialog({ title: ["Log in"], parts: [make("label", {}, "Name ", name), make("label", {}, "Password ", password)], verb: "Log in", act });
  return isSignedIn;
}

// Returns false if nothing has changed.
async function signInOrOut() {
  if (!token) return askUser();
  setToken("");
  return true;
}
