// The record of an outage, as a job's page, an incident and the report print it.
import { html } from "./vendor/preact-htm.js";
import { faultText, t } from "./i18n.js";
import { state } from "./store.js";
import { clock, figure, link, NodeLink, span, Table, text } from "./ui.js";

export const Cause = ({ outage }) => (outage.incident ? html`<a href=${link("incident", outage.incident)}>${faultText(outage.fault, state.faults)}</a>` : t("unknown"));

const restarter = ({ operator, restarted_by: who }) => text(operator) || { outrider: "Outrider", operator: t("an operator"), other: t("its launcher or scheduler") }[who] || t("no one");
const titles = () => [t("steps lost"), t("GPU-hours lost"), t("restarted by")];
const values = (outage) => [outage.steps_lost ?? t("unknown"), figure(outage.gpu_hours, 3), restarter(outage)];

export const OutageFacts = ({ outage }) => html`<div><dt>${t("{job} without steps", { job: text(outage.job) })}</dt><dd>${span(outage.seconds)}</dd>
    <dd class="parts">${Object.entries(outage.phases).map(([phase, length]) => `${t(phase)} ${span(length)}`).join(" + ")}</dd></div>
  ${values(outage).map((value, at) => html`<div key=${at}><dt>${titles()[at]}</dt><dd>${value}</dd></div>`)}`;

export const OutageTable = ({ caption, outages, hasJobs }) => html`<${Table} caption=${caption} isCompact
  heads=${[...(hasJobs ? [t("job")] : []), t("when"), t("cause"), t("node"), t("without steps"), ...titles()]}
  rows=${outages.map((outage) => [...(hasJobs ? [text(outage.job)] : []), clock(outage.begin), html`<${Cause} outage=${outage} />`,
    outage.node ? html`<${NodeLink} name=${outage.node} />` : "", span(outage.seconds), ...values(outage)])} />`;
