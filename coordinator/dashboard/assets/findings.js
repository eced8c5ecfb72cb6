// The hosts, executors and shards whose requests are slow or fail. The card is hidden without any.

import { byId, el, link, patchChildren, setText, setVisible } from "./dom.js";
import { formatCount, formatDuration, formatInteger, formatPercent } from "./format.js";
import { formatLatency } from "./requests.js";

const TITLES = { host: "Host", executor: "Executor", shard: "Shard" };
const EXECUTORS_NAMED = 3;

/** `placement` may be null. */
export function showFindings(placement, open) {
  const { request_findings: findings = [], request_finding_count: count = 0 } = placement ?? {};
  setVisible(byId("findings-card"), findings.length > 0);
  setText(byId("findings-count"), count > findings.length ? `the worst ${findings.length} of ${formatInteger(count)}` : "");
  patchChildren(byId("findings"), findings.map((finding) => renderFinding(finding, open)));
}

function renderFinding(finding, open) {
  const { kind, name, executors, last_error: error } = finding;
  const named = executors.slice(0, EXECUTORS_NAMED).flatMap((one, at) => [at ? ", " : "", link("executor", open, one)]);
  const more = executors.length > EXECUTORS_NAMED ? ` and ${executors.length - EXECUTORS_NAMED} more` : "";
  const where = { host: [" (", ...named, `${more})`], executor: [], shard: [" on ", ...named] }[kind];
  return el("li", { "data-key": `${kind} ${name}` },
    el("strong", {}, `${TITLES[kind]} `, kind === "host" ? name : link(kind, open, name)), ...where,
    el("span", {}, ` ${describeFault(finding)}.`),
    error ? el("span", { class: "quiet", title: error }, error) : null);
}

function describeFault({ kind, latency_s: latencyS, usual_s: usualS, is_failing: isFailing, requests }) {
  const isSlow = latencyS !== null;
  const verdict = [isSlow && "slow", isFailing && "failing"].filter(Boolean).join(" and ");
  const usual = usualS > 0 && usualS < latencyS / 2 ? ` where others take ${formatLatency(usualS)}` : "";
  const figures = [
    isSlow && `${formatLatency(latencyS)}${usual}`,
    requests.errors > 0 && `${formatPercent(requests.error_ratio)} of its requests fail`,
    requests.running > 0 && `${formatCount(requests.running, "request")} still running, for up to ${formatDuration(requests.max_s)}`,
  ];
  return `is ${verdict}${kind === "shard" ? "" : " for many shards"}: ${figures.filter(Boolean).join("; ")}`;
}
