// The list of drill reports, and one report.
import { html } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";
import { ask } from "./store.js";
import { clock, link, Table, text, useAnswer, Wait } from "./ui.js";

export function DrillsPage() {
  const [reports, error] = useAnswer(() => ask("/console/api/drills"), "drills");
  if (!reports) return html`<h1>${t("Drills")}</h1><${Wait} error=${error} />`;
  const rows = reports.map((report) => [html`<a href=${link("drill", report.name)}>${text(report.name)}</a>`, clock(report.wall), text(report.faults.join(", ")), t("{right} of {all} passed", { right: report.right, all: report.faults.length })]);
  return html`<h1>${t("Drills")}</h1><${Table} caption=${t("Drills")} heads=${[t("report"), t("when"), t("faults"), t("result")]} rows=${rows} empty=${t("No reports in [console] reports_dir. A drill breaks a real training job and writes one:")} command="outrider drill" />`;
}

const FIGURES = [
  ["detect_s", "detected"], ["confirm_s", "confirmed"], ["snapshot_s", "snapshot"], ["replace_s", "spare in"], ["load_s", "loaded"],
  ["first_step_s", "first step"], ["lost_steps", "steps lost"], ["steps_compared", "steps compared"], ["loss_equal", "losses equal"], ["digest_equal", "digests equal"],
];

function cell(key, value) {
  if (value === null || value === undefined) return "-";
  if (typeof value === "boolean") return value ? t("yes") : t("no");
  return key.endsWith("_s") ? `${Number(value).toFixed(2)} s` : text(value);
}

export function DrillPage({ name }) {
  const [report, error] = useAnswer(() => ask(`/console/api/drill?name=${encodeURIComponent(name)}`), name);
  const crumb = html`<p class="crumb"><a href="#/drills">${t("Drills")}</a> › ${name}</p><h1>${t("Drill")} ${name}</h1>`;
  if (!report) return html`${crumb}<${Wait} error=${error} />`;
  const faults = report.faults.filter((fault) => fault && typeof fault === "object");
  return html`${crumb}<p>${t("Times are in seconds after the fault.")}</p>
    <${Table} caption=${t("Drill")} isCompact heads=${[t("fault"), t("result"), ...FIGURES.map(([, title]) => t(title))]}
      rows=${faults.map((fault) => [text(fault.fault), html`<span class=${fault.ok ? "good" : "bad"}>${fault.ok ? t("passed") : t("failed")}</span>`, ...FIGURES.map(([key]) => cell(key, fault[key]))])} />
    ${faults.map((fault, place) => html`<section key=${place} aria-labelledby=${`d-${place}`}><h2 id=${`d-${place}`}>${text(fault.fault)}</h2>
      ${(fault.failures || []).length ? html`<ul class="bad">${fault.failures.map((line, at) => html`<li key=${at}>${text(line)}</li>`)}</ul>` : null}
      <details open=${!fault.ok}><summary>${t("Timeline")}</summary><ol class="timeline">${[...(fault.timeline || [])].sort((a, b) => a[0] - b[0]).map(([at, line], number) => html`<li key=${number}>
        <span class="when">${at >= 0 ? "+" : ""}${Number(at).toFixed(3)} s</span><span class="dot d-silent"></span><div>${text(line)}</div></li>`)}</ol></details></section>`)}
    <section aria-labelledby="d-about"><h2 id="d-about">${t("Settings")}</h2><ul>${Object.entries(report.about || {}).map(([key, value]) => html`<li key=${key}><b>${key}</b>: ${text(value)}</li>`)}</ul></section>`;
}
