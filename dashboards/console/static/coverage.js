// What is watched, and where Outrider is blind: the same value as in `outrider status`.
import { html } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";
import { Prose, text, When } from "./ui.js";

/** Whether "no incident" can be trusted. */
export const isComplete = (coverage) => Boolean(coverage) && coverage.watched_nodes > 0 && coverage.blind_nodes === 0;

export function kindName(kind) {
  const names = { heartbeats: t("heartbeats"), kernel_log: t("kernel log"), gpus: t("GPUs"), network: t("network ports"), disks: t("disks"), jobs: t("jobs") };
  return names[kind] || text(kind);
}

export function Coverage({ coverage }) {
  if (!coverage) return null;
  const watched = Object.entries(coverage.watched).filter(([, count]) => count)
    .map(([kind, count]) => kindName(kind) + (count === coverage.nodes ? "" : ` (${count})`));
  return html`<div class="coverage">
    <p class=${isComplete(coverage) ? "soft" : "bad"}>${t("Watched now: {n} of {all} nodes", { n: coverage.watched_nodes, all: coverage.nodes })}${watched.length ? ` · ${watched.join(", ")}` : ""}</p>
    ${coverage.gaps.map((gap, at) => html`<p key=${at} class=${gap.is_blind ? "bad" : "soft"}>${gap.is_blind ? t("blind") : t("not watched")}: ${gap.kinds.map(kindName).join(", ")} · ${text(gap.nodes)} · <${Prose} text=${gap.reason} />${
      gap.since ? html` · <${When} wall=${gap.since} />` : null}</p>`)}
    ${coverage.more_gaps ? html`<p class="soft">${t("{n} more not shown", { n: coverage.more_gaps })}</p>` : null}</div>`;
}
