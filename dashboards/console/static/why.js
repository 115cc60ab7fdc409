// The button on a job's page that takes the stacks of its ranks.
import { html, useState } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";
import { ask } from "./store.js";

export function Why({ job }) {
  const [shown, setShown] = useState({});
  const take = async () => {
    setShown({ isWaiting: true });
    const asked = ask("/v1/why", { job: job.key || job.job });
    setShown(await asked.catch((error) => ({ error: error.message })));
  };
  if (job.state === "ended") return null;
  return html`<div class="buttons"><button id="why" disabled=${shown.isWaiting} onClick=${take}>${t("Why is it stuck?")}</button></div>
    ${shown.error ? html`<p class="bad" role="alert">${shown.error}</p>` : null}
    ${shown.lines ? html`<pre id="stacks" role="status">${shown.lines.join("\n")}</pre>` : null}`;
}
