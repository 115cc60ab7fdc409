// Log-in, navigation, keys, theme, language, and the banner with the state of the connection.
import { html, render, useEffect, useState } from "./vendor/preact-htm.js";
import { choose, current, languages, t } from "./i18n.js";
import { ask, isOpen, listed, logIn, logOut, run, state, notify, token, useTopics, who } from "./store.js";
import { FleetPage } from "./fleet.js";
import { Decide, IncidentPage, IncidentsPage } from "./incidents.js";
import { JobPage, JobsPage } from "./jobs.js";
import { DrillPage, DrillsPage } from "./drills.js";
import { ReportPage } from "./report.js";
import { NodePage } from "./node.js";
import { AuditPage, OutriderPage } from "./outrider.js";
import { span, text, useAnswer } from "./ui.js";

/** Page -> [component, title, key, page it belongs to]. */
const PAGES = {
  "": [FleetPage, "Fleet", "f"], incidents: [IncidentsPage, "Incidents", "i"], incident: [IncidentPage, "Incident", null, "incidents"],
  jobs: [JobsPage, "Jobs", "j"], job: [JobPage, "Job", null, "jobs"], node: [NodePage, "Node", null, ""],
  report: [ReportPage, "Report", "r"], audit: [AuditPage, "Audit", "a"], drills: [DrillsPage, "Drills", "d"], drill: [DrillPage, "Drill", null, "drills"],
  outrider: [OutriderPage, "Services", "o"],
};
const MENU = Object.entries(PAGES).filter(([, page]) => page[2]);

function place() {
  const [, page = "", name = ""] = location.hash.replace(/^#/, "").split("/");
  try {
    return { page, name: decodeURIComponent(name) };
  } catch {
    return { page: "unknown", name: "" };
  }
}

function App() {
  useTopics("connection", "language");
  const [at, go] = useState(place());
  const [help, setHelp] = useState(false);
  useEffect(() => {
    const moved = () => (go(place()), scrollTo(0, 0));
    addEventListener("hashchange", moved);
    const stop = keys(() => setHelp((shown) => !shown));
    return () => (removeEventListener("hashchange", moved), stop());
  }, []);
  const [Page, title, , parent] = PAGES[at.page] || [Missing, "Not found", null, null];
  useEffect(() => { document.title = `${at.name ? `${at.name} · ` : ""}${t(title)} · Outrider`; }, [at.page, at.name, current()]);
  if (state.phase === "login") return html`<${LogIn} />`;
  const section = parent === undefined ? at.page : parent;
  return html`<a class="skip" href="#main" onClick=${(event) => (event.preventDefault(), document.getElementById("main").focus())}>${t("Skip to content")}</a>
    <${Header} section=${section} help=${() => setHelp(!help)} />
    <${Banner} isFirstPage=${at.page === ""} />
    ${help ? html`<${Help} close=${() => setHelp(false)} />` : null}
    <main id="main" tabindex="-1">${state.fleet ? html`<${Page} key=${`${at.page}/${at.name}`} name=${at.name} />` : html`<p class="boot" role="status">${t("connecting ..")}</p>`}</main>`;
}

const Missing = () => html`<h1>${t("Not found")}</h1><p><a href="#/">${t("Fleet")}</a></p>`;

function Header({ section, help }) {
  useTopics("status", "incidents");
  const { status } = state;
  const open = listed().filter(isOpen).length;
  const [drills] = useAnswer(() => ask("/console/api/drills"), state.phase);
  const menu = MENU.filter(([page]) => page !== "drills" || drills?.length || section === page);
  return html`<header>
    <a class="brand" href="#/"><b>Outrider</b> <span>${text(status.site)}</span></a>
    <nav aria-label=${t("Pages")}>${menu.map(([page, [, title, key]]) => html`<a key=${page} href=${`#/${page}`} aria-current=${page === section ? "page" : undefined} title=${`g ${key}`}>${t(title)}${
      page === "incidents" && open ? html` <span class=${`count ${status.health?.state === "failing" ? "urgent" : ""}`} aria-label=${`${t("Open incidents")}: ${open}`}>${open}</span>` : null}</a>`)}</nav>
    <div class="who">
      <span class=${`mode m-${text(status.mode)}`}>${t(text(status.mode) || "unknown")}</span>
      ${!status.paused ? html`<${Decide} id="pause-all" title=${t("Pause")} path="/v1/pause" body=${{ on: true }}
        what=${t("No actions on jobs or nodes until an operator resumes them. Detection continues.")} />` : null}
      <span class="wide"><${Language} /> <${Theme} /></span>
      <button class="quiet" aria-label=${t("Keys and settings")} onClick=${help}>?</button>
      <button class="quiet" onClick=${() => logOut("")}>${t("Log out")} <span class="soft">${who() || t(state.role)}</span></button>
    </div></header>`;
}

const Language = () => html`<select aria-label=${t("Language")} value=${current()} onChange=${(event) => (choose(event.target.value), notify("language"))}>${
  Object.entries(languages).map(([key, name]) => html`<option key=${key} value=${key}>${name}</option>`)}</select>`;

function Theme() {
  useTopics("theme");
  const theme = localStorage.getItem("outrider-theme") || "";
  const set = (name) => {
    if (name) localStorage.setItem("outrider-theme", name);
    else localStorage.removeItem("outrider-theme");
    applyTheme(name);
    notify("theme");
  };
  return html`<select aria-label=${t("Theme")} value=${theme} onChange=${(event) => set(event.target.value)}>
    <option value="">${t("System theme")}</option><option value="light">${t("Light theme")}</option><option value="dark">${t("Dark theme")}</option></select>`;
}

function applyTheme(theme) {
  if (theme) document.documentElement.dataset.theme = theme;
  else delete document.documentElement.dataset.theme;
}

/** Problems with the connection, the witnesses, and holds on actions. */
function Banner({ isFirstPage }) {
  useTopics("connection", "status");
  const problems = [];
  if (state.phase === "lost") problems.push(["bad", t("The witness does not answer. This page shows old data and is trying all witnesses.")]);
  else if (state.phase === "connecting") problems.push(["soft", t("connecting ..")]);
  else if (state.base) problems.push(["warn", t("The witness of this page does not answer; connected to {witness} instead.", { witness: state.base })]);
  if (state.trouble) problems.push(["bad", t("Error on the witness: {why}", { why: state.trouble })]);
  if (state.stale) problems.push(["warn", t("The witness was upgraded. Reload this page.")]);
  if (state.status.paused && !isFirstPage) problems.push(["warn", t("All actions are paused.")]);
  if (state.status.hold_s > 0) problems.push(["warn", t("After a mass failure, all actions are on hold for another {time}.", { time: span(state.status.hold_s) })]);
  if (state.status.blind) problems.push(["bad", t("Outrider is blind: too many nodes are suspected at once. No actions are taken.")]);
  if (state.phase === "live" && state.status.leader === null) problems.push(["bad", t("No witness is the leader: no incident is confirmed and no action is taken.")]);
  for (const [name, seen] of Object.entries(state.status.witnesses || {})) if (seen.up === false) problems.push(["warn", t("Witness {name} is down.", { name })]);
  return html`<div id="banner" role="status" aria-live="polite">${problems.map(([kind, line]) => html`<p key=${line} class=${`banner b-${kind}`}>${line}</p>`)}</div>`;
}

function LogIn() {
  const [secret, setSecret] = useState("");
  const [name, setName] = useState(who());
  const send = (event) => (event.preventDefault(), secret.trim() && logIn(secret.trim(), name.trim().slice(0, 80)));
  return html`<main class="login"><h1>Outrider</h1><form onSubmit=${send}>
    <p>${t("Enter your token. A viewer's token can read, an operator's can also act. This browser keeps it for a week, or until you log out.")}</p>
    <label>${t("Token")} <input id="token" type="password" autocomplete="off" required value=${secret} onInput=${(event) => setSecret(event.target.value)} /></label>
    <label>${t("Your name (for the audit log)")} <input id="name" autocomplete="name" value=${name} onInput=${(event) => setName(event.target.value)} /></label>
    ${state.error ? html`<p class="bad" role="alert">${state.error === "refused" ? t("This token is not valid.") : state.error}</p>` : null}
    <button class="main" id="enter" type="submit">${t("Log in")}</button></form></main>`;
}

const Help = ({ close }) => html`<section class="help" aria-labelledby="keys"><h2 id="keys">${t("Keys and settings")}</h2>
  <p class="narrow"><${Language} /> <${Theme} /></p><dl>
  ${MENU.map(([page, [, title, key]]) => html`<div key=${page}><dt><kbd>g</kbd> <kbd>${key}</kbd></dt><dd>${t(title)}</dd></div>`)}
  <div><dt><kbd>j</kbd> <kbd>k</kbd></dt><dd>${t("next and previous item")}</dd></div><div><dt><kbd>Enter</kbd></dt><dd>${t("open")}</dd></div>
  <div><dt><kbd>/</kbd></dt><dd>${t("Search")}</dd></div><div><dt><kbd>a</kbd></dt><dd>${t("Acknowledge")}</dd></div><div><dt><kbd>?</kbd></dt><dd>${t("this list")}</dd></div>
  </dl><button onClick=${close}>${t("Close")}</button></section>`;

/** Keyboard shortcuts, except in form fields. Returns a function that removes them. */
function keys(help) {
  let before = "";
  const onKey = (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || /^(INPUT|SELECT|TEXTAREA)$/.test(event.target.tagName) || document.querySelector("dialog[open]")) return;
    const key = event.key;
    const first = before;
    before = key;
    if (first === "g") {
      const to = MENU.find(([, page]) => page[2] === key);
      if (to) return void (location.hash = `#/${to[0]}`);
    }
    if (key === "?") help();
    else if (key === "/") { event.preventDefault(); location.hash = "#/incidents"; setTimeout(() => document.getElementById("search")?.focus(), 50); }
    else if (key === "a" && first !== "g") document.getElementById("do-ack")?.click();
    else if (key === "j" || key === "k") step(key === "j" ? 1 : -1);
  };
  addEventListener("keydown", onKey);
  return () => removeEventListener("keydown", onKey);
}

function step(by) {
  const lines = [...document.querySelectorAll(".line .lead")];
  const at = lines.indexOf(document.activeElement);
  lines[Math.max(0, Math.min(lines.length - 1, at + by))]?.focus();
}

applyTheme(localStorage.getItem("outrider-theme") || "");
const box = document.getElementById("app");
box.textContent = "";
render(html`<${App} />`, box);
// `outrider up` prints an address with the token behind the #, which browsers do not send. It is
// taken out of the address at once.
const given = new URLSearchParams(location.hash.slice(1)).get("token");
if (given) {
  history.replaceState(null, "", location.pathname);
  logIn(given, who() || "operator");
} else if (token()) run();
// Behind a proxy that logs people in, no token is needed.
else fetch("/console/person").then((answer) => answer.json()).then(({ person }) => person && logIn("", person), () => {});
