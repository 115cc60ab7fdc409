// The report of a period, with the figures of `outrider report`.
import { html } from "./vendor/preact-htm.js";
import { Plot } from "./charts.js";
import { Coverage } from "./coverage.js";
import { faultText, t } from "./i18n.js";
import { OutageTable } from "./outages.js";
import { ask, state, useTopics } from "./store.js";
import { figure, link, NodeLink, percent, Prose, Range, since, span, Table, text, useAnswer, useKept, Wait, When } from "./ui.js";

const EVERY_MS = 60000;

const hours = (count) => (count >= 100 ? Math.round(count).toLocaleString("en") : figure(count, 3));
const times = (found) => (found ? t("median {median}, longest {longest}", { median: span(found.median_seconds), longest: span(found.longest_seconds) }) : t("no entries"));
const mtbf = (share) => (share.mtbf_hours !== null ? span(share.mtbf_hours * 3600) : share.job_hours ? t("no failure") : t("unknown"));
const held = (share) => hours(share.gpu_hours + share.unknown_gpu_hours);
const Part = ({ title, heads, rows, isCompact }) => html`<section aria-label=${title}><h2>${title}</h2><${Table} caption=${title} heads=${heads} rows=${rows} isCompact=${isCompact} /></section>`;

export function ReportPage() {
  useTopics("incidents");
  const [range, setRange] = useKept("report range", 7 * 86400);
  const [report, error] = useAnswer(() => ask(`/v1/report?since=${since(range)}`), range, EVERY_MS);
  const head = html`<h1>${t("Report")}</h1><div class="tools"><${Range} value=${range} set=${setRange} /></div>`;
  if (!report) return html`${head}<${Wait} error=${error} />`;
  const { total } = report;
  const known = total.job_hours > 0;
  const facts = [
    [t("goodput"), percent(total.goodput)], [t("GPU-hours lost"), known ? `${hours(total.lost_gpu_hours)} / ${held(total)}` : t("unknown")],
    [t("interruptions"), known ? total.interruptions : t("unknown")], ["MTBF", mtbf(total)], [t("time to detect"), times(report.detection)],
    [t("length of an outage"), times(report.outage_length)], [t("incidents"), report.incidents], [t("false alarms"), report.false_alarms.length],
  ];
  const figures = [t("goodput"), t("GPU-hours"), t("GPU-hours lost"), t("interruptions"), "MTBF"];
  const row = (totals) => [totals.goodput === null ? t("unknown") : percent(totals.goodput), held(totals), hours(totals.lost_gpu_hours), totals.interruptions, mtbf(totals)];
  const { columns } = report;
  const cause = (name) => (name in state.faults ? faultText(name, state.faults) : t(name));
  const jobName = ({ name }) => (Object.hasOwn(state.status.jobs || {}, name) ? html`<a href=${link("job", name)}>${name}</a>` : name);
  const incident = (name) => html`<a href=${link("incident", name)}><code>${text(name).slice(0, 8)}</code></a>`;
  return html`${head}${error ? html`<p class="bad" role="alert">${error}</p>` : null}
    <dl class="facts">${facts.map(([title, value]) => html`<div key=${title}><dt>${title}</dt><dd>${text(value)}</dd></div>`)}</dl>
    ${report.recorded_since > report.since ? html`<p class="soft">${t("Jobs are recorded from")} <${When} wall=${report.recorded_since} /></p>` : null}
    ${report.notes.map((note) => html`<p key=${note} class="warn"><${Prose} text=${note} /></p>`)}
    ${total.gpu_hours ? html`<${Plot} title=${t("GPU-hours over time")} zero=${true} marks=${[]} series=${[[t("trained"), "trained_gpu_hours"], [t("lost"), "lost_gpu_hours"]].map(([label, key]) =>
      ({ label, times: columns.map((column) => column.begin), values: columns.map((column) => column[key]) }))} />
      <p class="soft">${t("Each point sums {time}; the first and the last cover only a part of that.", { time: span(report.column_seconds) })}</p>` : null}
    <${Part} title=${t("GPU-hours lost by cause")} heads=${[t("cause"), t("GPU-hours"), t("share"), t("number")]} rows=${report.causes.map((lost) =>
      [cause(lost.cause), hours(lost.gpu_hours), html`<progress max=${total.lost_gpu_hours} value=${lost.gpu_hours} aria-label=${cause(lost.cause)}></progress>`, lost.times])} />
    ${report.job_outages.length ? html`<section aria-labelledby="costliest"><h2 id="costliest">${t("Costliest outages")}</h2>
      <${OutageTable} caption=${t("Costliest outages")} outages=${report.job_outages} hasJobs /></section>` : null}
    ${report.teams.length ? html`<${Part} title=${t("Teams")} heads=${[t("team"), ...figures]} isCompact rows=${report.teams.map((team) => [text(team.name), ...row(team)])} />` : null}
    <${Part} title=${t("Jobs")} heads=${[t("job"), ...figures]} isCompact rows=${report.jobs.map((job) => [jobName(job), ...row(job)])} />
    <${Part} title=${t("Waiting for repair")} heads=${[t("node"), t("since"), t("cause"), t("repair"), t("incident")]}
      rows=${report.waiting.map((entry) => [html`<${NodeLink} name=${entry.node} />`, html`<${When} wall=${entry.begin} />`, cause(entry.fault), t(text(entry.repair)), incident(entry.incident)])} />
    <${Part} title=${t("Repeat offenders")} heads=${[t("node"), t("incidents"), t("when")]} rows=${report.offenders.map((offender) =>
      [html`<${NodeLink} name=${offender.node} />`, Object.entries(offender.faults).map(([fault, count]) => `${count} × ${cause(fault)}`).join(" "), html`<${When} wall=${offender.last} />`])} />
    ${report.false_alarms.length ? html`<${Part} title=${t("False alarms")} heads=${[t("incident"), t("when"), t("cause"), t("who")]}
      rows=${report.false_alarms.map((alarm) => [incident(alarm.incident), html`<${When} wall=${alarm.opened} />`, cause(alarm.fault), text(alarm.false_alarm)])} />` : null}
    <${Coverage} coverage=${report.coverage} />`;
}
