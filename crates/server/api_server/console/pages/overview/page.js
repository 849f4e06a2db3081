// The overview: availability, fault tolerance and findings first, and then the load, the events and the members.

import { loaded, prose } from "../../components/feedback.js";
import { icon } from "../../components/icon.js";
import { card, meter } from "../../components/layout.js";
import { availability, badge, growthTitle, lag, memberBadge, ROLES } from "../../components/status.js";
import { table } from "../../components/table.js";
import { cluster, memberName } from "../../core/cluster.js";
import { h } from "../../core/dom.js";
import { bytes, capitalized, cores, counted, duration, number, UNKNOWN } from "../../core/format.js";
import { load } from "../../core/resource.js";
import { href } from "../../core/route.js";
import { loadCharts } from "./load.js";

const ADVICE_INTERVAL_MS = 60_000;
const MEMBERS_MAX = 12;

/** @type {Page} */
export function overviewPage(visit) {
  const { session, signal } = visit;
  const advice = session.root ? load("advice", {}, { signal, intervalMs: ADVICE_INTERVAL_MS }) : null;
  const charts = loadCharts(visit);
  return () =>
    loaded(cluster, (overview) => {
      const findings = [...overview.findings];
      const { finding: text, command, caveat } = advice?.data ?? {};
      const sentence = command ? `${text}: \`${command}\`` : text;
      if (text) findings.push({ severity: "info", text: [sentence, caveat].filter(Boolean).join("; ") });
      return [
        h("div.verdicts", {}, status(overview), tolerance(overview), attention(overview, findings)),
        findings.length > 0 && card("Findings", null, h("ul.findings", {}, findings.map(finding))),
        charts(),
        members(overview),
        overview.copies.length > 0 && copies(overview),
      ];
    });
}

/** @type {(title: string, tone: Tone, answer: string, detail: View) => View} */
function verdict(title, tone, answer, detail) {
  const shown = cluster.error ? "neutral" : tone;
  return h(
    "section.card.verdict",
    { class: shown, "aria-label": title },
    icon(shown),
    h(
      "div",
      {},
      h("h2", {}, title),
      h("strong", {}, cluster.error ? "Unknown" : answer),
      h("p", {}, cluster.error ? availability().detail : detail),
    ),
  );
}

/** @param {Overview} overview */
function status({ reason, standby, fenced }) {
  const { tone, label, detail } = availability();
  if (reason) return verdict("Status", tone, label, `${capitalized(reason)}.`);
  if (fenced) return verdict("Status", tone, label, "The cluster is fenced, and refuses all writes.");
  return verdict("Status", tone, label, standby ? "The cluster is the standby of a migration." : detail);
}

/** @param {Overview} overview */
function tolerance({ failures_tolerated: failures, voters, voters_reachable, partitions, replication_factor }) {
  let detail = `${voters_reachable} of ${counted(voters, "voter")} reachable.`;
  const degraded = partitions.filter(({ health }) => health !== "healthy").length;
  if (partitions.length > 1 && degraded > 0) detail += ` ${counted(degraded, "partition")} degraded.`;
  else if (replication_factor === "1") detail += " The replication factor is 1.";
  if (2 * voters_reachable <= voters) return verdict("Fault tolerance", "critical", "No quorum", detail);
  if (failures === 0) return verdict("Fault tolerance", "warning", "Cannot lose a node", detail);
  return verdict("Fault tolerance", "good", `Can lose ${counted(failures, "node")}`, detail);
}

/** @type {(overview: Overview, findings: Finding[]) => View} */
function attention({ moves, growth }, findings) {
  const activity = growth ? growthTitle(growth) : moves.length > 0 && `${counted(moves.length, "replica")} to move`;
  const link = activity && h("a", { href: href("map") }, activity);
  if (findings.length === 0) return verdict("Needs attention", "good", "Nothing", link || "No alarms or warnings.");
  return verdict(
    "Needs attention",
    findings[0].severity,
    counted(findings.length, "finding"),
    link || "See the list below.",
  );
}

/** @param {Finding} finding */
function finding({ severity, text }) {
  return h("li", {}, badge(severity, capitalized(severity)), h("p", {}, prose(text)));
}

/** @param {Overview} overview */
function members({ nodes, partitions, revision, term }) {
  /** @param {Member} node */
  const rank = (node) =>
    [!node.reachable, node.lagging, node.state !== "serving", node.role === "leader", true].indexOf(true);
  const isLarge = nodes.length > MEMBERS_MAX;
  const shown = isLarge ? nodes.toSorted((a, b) => rank(a) - rank(b)).slice(0, MEMBERS_MAX) : nodes;
  return card(
    "Members",
    `${counted(partitions.length, "partition")} · term ${term} · revision ${revision}`,
    table(shown, (node) => node.id, [
      ["Name", name],
      ["State", memberBadge],
      ["Role", (node) => role(node, partitions.length)],
      ["Lag", lag, "number"],
      ["Requests/s", (node) => number(node.requests_per_second), "number"],
      ["CPU, memory", (node) => [cores(node.cpu_cores), h("small", {}, bytes(node.memory_bytes))], "number"],
      ["Space", space, "wide"],
    ]),
    isLarge && h("footer", {}, h("a", { href: href("map") }, `See all ${nodes.length} members on the map`)),
  );
}

/** @param {Member} member */
function name({ id, zone, client_urls }) {
  return [
    h("strong", { title: `ID ${id}` }, memberName(id)),
    zone !== "" && h("span.muted", {}, ` in ${zone}`),
    h("small.text", {}, client_urls[0]),
  ];
}

/** @type {(member: Member, partitions: number) => View} */
function role({ role, leaders, replicas }, partitions) {
  return [
    role === "leader" ? h("strong", {}, ROLES.leader) : ROLES[role],
    partitions > 1 && h("small", {}, `Leads ${leaders} of ${replicas}`),
  ];
}

/** @param {Overview} overview */
function copies(overview) {
  return card(
    "Backups and standby",
    null,
    table(overview.copies, (copy) => copy.archive ?? "", [
      ["Copy", (copy) => h("strong", {}, copy.archive ?? "This cluster, as a standby")],
      ["State", copyBadge],
      ["Revision", (copy) => copy.revision ?? UNKNOWN, "number"],
      ["Lag", (copy) => (copy.revision ? duration(copy.lag_ms) : UNKNOWN), "number"],
    ]),
  );
}

/** @param {Overview["copies"][number]} copy */
function copyBadge({ failing, lagging }) {
  if (failing) return badge("warning", "Failing");
  return lagging ? badge("warning", "Behind") : badge("good", "Current");
}

/** @param {Member} member */
function space({ bytes: used, quota_bytes: quota, disk_free_bytes: free, disk_bytes: size }) {
  return [
    used !== null && quota ? meter(used, quota, `${bytes(used)} of ${bytes(quota)}`) : bytes(used),
    size !== null && h("small", {}, `Disk: ${bytes(free)} free of ${bytes(size)}`),
  ];
}
