// The state of the page, and its connection to a witness. If the stream breaks, the next witness is
// tried.
import { useLayoutEffect, useReducer } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";

export const build = document.querySelector("meta[name=outrider-build]").content;
/** A stream without a message for this long is broken: witnesses send one every second. */
const SILENT_MS = 5000;
/** How often a page that uses another witness checks its own. */
const HOME_MS = 3000;
const AGAIN_MS = [300, 500, 1000, 2000, 3000];
/** Incidents that the page keeps; the list requests older ones. */
const INCIDENTS_MAX = 10000;

export const state = {
  phase: "login", // login, connecting, live, lost
  error: "",
  trouble: "",
  role: "viewer",
  base: "", // address of the witness in use; empty for the page's own
  witnesses: [],
  fleet: null,
  letters: [],
  incidents: new Map(),
  status: {},
  faults: {},
  stale: false, // another version of the page is served, and a reload did not help
};

const listeners = new Set();

export function notify(topic) {
  for (const listener of listeners) listener(topic);
}

/** Calls `listener(topic)` at each change; returns a function that stops it. */
export function listen(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

/** Renders the component again when one of `topics` changes. */
export function useTopics(...topics) {
  const [, again] = useReducer((count) => count + 1, 0);
  useLayoutEffect(() => listen((topic) => topics.includes(topic) && again()), []);
}

/** How long new tabs use the token of a login. It is no cookie, so other sites cannot make the browser send it. */
const LOGIN_MS = 7 * 86400 * 1000;
const LOGIN_KEY = "outrider-login";

function storedToken() {
  try {
    const login = JSON.parse(localStorage.getItem(LOGIN_KEY));
    if (login.until > Date.now()) return String(login.token);
  } catch {
    // There is none, or it is damaged.
  }
  localStorage.removeItem(LOGIN_KEY);
  return "";
}

let ownToken = storedToken();
// Logging out in one tab logs out all of them.
addEventListener("storage", (event) => event.key === "outrider-logged-out" && ownToken && forget(""));

export const token = () => ownToken;
export const who = () => localStorage.getItem("outrider-who") || "";

export function logIn(typed, name) {
  const secret = typed.normalize("NFKC"); // an input method may give full-width characters
  if (/[^ -~]/.test(secret)) return forget("refused"); // no header can hold it
  ownToken = secret;
  localStorage.setItem(LOGIN_KEY, JSON.stringify({ token: secret, until: Date.now() + LOGIN_MS }));
  localStorage.setItem("outrider-who", name);
  state.error = "";
  run();
}

export function logOut(error) {
  localStorage.removeItem(LOGIN_KEY);
  if (!error) localStorage.setItem("outrider-logged-out", String(Date.now()));
  forget(error);
}

function forget(error) {
  ownToken = "";
  generation += 1;
  if (controller) controller.abort();
  Object.assign(state, { phase: "login", error: error || "", incidents: new Map(), letters: [], fleet: null, status: {} });
  notify("connection");
}

/** Sends a request to the connected witness. Throws an Error with a text for the user. */
export async function ask(path, body) {
  const headers = { Authorization: `Bearer ${token()}` };
  const options = { headers, cache: "no-cache", signal: AbortSignal.timeout(10000) };
  if (body) {
    options.method = "POST";
    options.body = JSON.stringify(body);
    headers["Content-Type"] = "application/json";
  }
  const answer = await fetch(state.base + path, options).catch(() => {
    throw new Error(t("No answer from the witness."));
  });
  let result = null;
  try {
    result = await answer.json();
  } catch {
    result = null;
  }
  if (!answer.ok) throw new Error((result && result.error) || `${answer.status} ${answer.statusText}`);
  return result;
}

let generation = 0;
let controller = null;
let goHome = false;

/** Connects, and reconnects until the user logs out. */
export async function run() {
  const mine = ++generation;
  let tries = 0;
  state.phase = "connecting";
  notify("connection");
  while (mine === generation) {
    const bases = [...new Set([state.base, "", ...others()])];
    const base = bases[tries % bases.length];
    const outcome = await follow(base, mine, () => (tries = 0));
    if (mine !== generation) return;
    if (outcome === "refused") return logOut("refused");
    if (goHome) {
      goHome = false;
      tries = 0;
      continue;
    }
    state.phase = state.fleet ? "lost" : "connecting";
    notify("connection");
    tries += 1;
    await new Promise((done) => setTimeout(done, AGAIN_MS[Math.min(tries, AGAIN_MS.length) - 1]));
  }
}

function others() {
  if (!token()) return []; // logged in by a proxy, which chooses the witness
  return state.witnesses.filter((url) => url !== location.origin);
}

/** Returns to the page's own witness when it answers again: only it serves new versions of the page. */
function returnHome(base, abort) {
  if (!base) return 0;
  return setInterval(async () => {
    const answer = await fetch("/healthz", { cache: "no-store", signal: AbortSignal.timeout(HOME_MS) }).catch(() => null);
    if (!answer || !answer.ok || abort.signal.aborted) return;
    state.base = "";
    goHome = true;
    abort.abort();
  }, HOME_MS);
}

/** Follows one witness's stream until it breaks. */
async function follow(base, mine, connected) {
  controller = new AbortController();
  const abort = controller;
  const home = returnHome(base, abort);
  let timer = setTimeout(() => abort.abort(), SILENT_MS);
  try {
    const answer = await fetch(`${base}/console/api/stream`, {
      headers: { Authorization: `Bearer ${token()}` }, cache: "no-store", signal: abort.signal,
    });
    if (answer.status === 401 || answer.status === 403) return "refused";
    if (!answer.ok) return "broken";
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    while (mine === generation) {
      const { done, value } = await reader.read();
      if (done) return "broken";
      clearTimeout(timer);
      timer = setTimeout(() => abort.abort(), SILENT_MS);
      const parts = (rest + value).split("\n\n");
      rest = parts.pop();
      for (const part of parts) {
        if (!part.startsWith("data: ")) continue;
        await onMessage(JSON.parse(part.slice(6)), base);
        connected();
      }
    }
  } catch (error) {
    if (error instanceof SyntaxError) console.warn("outrider: a message is not valid JSON");
    return "broken";
  } finally {
    clearTimeout(timer);
    clearInterval(home);
    abort.abort();
  }
  return "broken";
}

async function onMessage(message, base) {
  if (message.hello) await onHello(message.hello, base);
  if (message.trouble !== undefined) {
    state.trouble = String(message.trouble);
    return notify("connection");
  }
  if (state.trouble) {
    state.trouble = "";
    notify("connection");
  }
  performance.mark("outrider-received");
  if (typeof message.states === "string") {
    state.letters = [...message.states];
    notify("states");
  } else if (message.states.length) {
    for (const [place, letter] of message.states) state.letters[place] = letter;
    notify("states");
  }
  if (message.hello) state.incidents = new Map();
  if (message.incidents.length || message.hello) {
    keep(message.incidents);
    notify("incidents");
  }
  state.status = message.status;
  notify("status");
  if (state.phase !== "live") {
    state.phase = "live";
    notify("connection");
  }
}

/** Stores incidents, newest change first, up to the limit. `older`: keep those that are known. */
export function keep(incidents, older = false) {
  for (const incident of incidents) {
    const name = String(incident.incident);
    if (older && state.incidents.has(name)) continue;
    state.incidents.set(name, incident);
  }
  for (const [name, incident] of state.incidents) {
    if (state.incidents.size <= INCIDENTS_MAX) break;
    if (!isOpen(incident)) state.incidents.delete(name);
  }
}

export const OPEN = ["suspected", "confirmed", "acting", "recovering"];
export const isOpen = (incident) => OPEN.includes(incident.state);

/** The incidents that have rows: of a sweep's tasks, the one that counts the others. */
export function listed() {
  const shown = new Set(); // those that are open while that one has ended, or the reverse, share a second row
  return [...state.incidents.values()].filter((incident) => {
    const first = state.incidents.get(incident.extra?.counted_in);
    return !first || (isOpen(first) !== isOpen(incident) && !shown.has(first) && shown.add(first));
  });
}

async function onHello(hello, base) {
  state.base = base;
  state.role = hello.role;
  state.witnesses = hello.witnesses.map(String);
  if (base === "" && hello.build !== build) reload(hello.build);
  if (!state.fleet || state.fleet.digest !== hello.fleet) {
    const fleet = await ask("/console/api/fleet");
    fleet.digest = hello.fleet;
    state.fleet = fleet;
    ask("/console/api/faults").then((faults) => ((state.faults = faults), notify("incidents")), () => {});
    notify("fleet");
  }
}

/** Reloads the page after an upgrade of the witness, once for each version. */
function reload(theirs) {
  if (sessionStorage.getItem("outrider-renewed") === theirs) {
    state.stale = true;
    return;
  }
  sessionStorage.setItem("outrider-renewed", theirs);
  location.reload();
}
