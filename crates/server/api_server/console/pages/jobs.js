// Jobs and queues with the counts of their tasks, and schedules.

import { empty, loaded, notice } from "../components/feedback.js";
import { card, progress } from "../components/layout.js";
import { badge } from "../components/status.js";
import { table } from "../components/table.js";
import { visible } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { capitalized, counted, duration, moment, number, sentence, UNKNOWN } from "../core/format.js";
import { load } from "../core/resource.js";
import { href } from "../core/route.js";

const INTERVAL_MS = 3000;

/** @type {Page} */
export function jobsPage({ params, session, signal }) {
  // Release 0.6 has these links, which users may have shared.
  if (params.get("failed")) location.replace(href("tasks", { name: params.get("failed"), state: "failed" }));
  const listed = load("jobs", {}, { signal, intervalMs: INTERVAL_MS });
  return () =>
    loaded(listed, ({ jobs, queues, schedules }) => [
      queuesCard(queues),
      card("All jobs", counted(jobs.length, "job"), jobsTable(jobs, session)),
      schedules.damaged && notice("warning", sentence(schedules.damaged)),
      schedulesCard(schedules),
    ]);
}

/** @param {Responses["jobs"]["schedules"]} schedules */
function schedulesCard({ listed, more }) {
  if (listed.length === 0) return null;
  return card(
    "Schedules",
    more && `The first ${listed.length}`,
    table(listed, (row) => row.name, [
      ["Schedule", (row) => h("strong", {}, visible(row.name))],
      ["Times", times, "wide"],
      ["Next time", (row) => (row.next_unix_ms === null ? UNKNOWN : moment(row.next_unix_ms))],
      ["Current job", (row) => (row.running ? h("span.data", {}, visible(row.running)) : UNKNOWN)],
      ["Skipped", (row) => number(row.skipped), "number"],
    ]),
  );
}

/** @param {Schedule} schedule */
function times({ cron, zone, every_ms }) {
  if (every_ms !== null) return `Every ${duration(every_ms)}`;
  return [h("span.data", {}, visible(cron)), h("small", {}, visible(zone))];
}

/** @param {Queue[]} queues */
function queuesCard(queues) {
  if (queues.length === 0) return null;
  return card(
    "Queues",
    counted(queues.length, "queue"),
    table(queues, (queue) => queue.name, [
      ["Queue", tasksLink, "wide"],
      ["State", (queue) => badge(queue.state === "open" ? "info" : "neutral", capitalized(queue.state))],
      ["Ready", (queue) => number(queue.ready), "number"],
      ["Oldest ready", (queue) => (queue.ready > 0 ? duration(queue.oldest_age_ms) : UNKNOWN), "number"],
      ["Delayed", (queue) => [number(queue.delayed), retrying(queue.name, queue.retrying)], "number"],
      ["Running", (queue) => number(queue.running), "number"],
      ["Failed", failed, "number"],
      ["Workers", (queue) => number(queue.workers), "number"],
    ]),
  );
}

/** @type {(jobs: Job[], session: Session) => View} */
function jobsTable(jobs, { root }) {
  if (jobs.length === 0 && !root) return empty("No jobs", "There are no jobs that your user may read.");
  if (jobs.length === 0)
    return empty("No jobs", "A job distributes tasks to workers. Create one with `sinew job submit`.");
  const activeFirst = jobs.toSorted((a, b) => Number(a.state === "ended") - Number(b.state === "ended"));
  return table(activeFirst, (job) => job.name, [
    ["Job", (job) => [tasksLink(job), job.reason && h("small.text", {}, job.reason)]],
    ["Tasks finished", finished, "wide"],
    ["State", state],
    ["Waiting", (job) => [number(job.initial + job.delayed), retrying(job.name, job.delayed)], "number"],
    ["Running", (job) => number(job.running), "number"],
    ["Committed", (job) => number(job.committed), "number"],
    ["Failed", failed, "number"],
    ["Retries", (job) => number(job.repeated), "number"],
  ]);
}

/** @param {Job} job */
function finished(job) {
  const done = job.committed + job.failed + job.cancelled;
  const total = done + job.initial + job.running + job.delayed;
  return progress(`Progress of ${job.name}`, done, total, `${number(done)} of ${number(total)}`);
}

/** @param {Job | Queue} job */
function tasksLink({ name }) {
  return h("strong", {}, h("a", { href: href("tasks", { name }) }, visible(name)));
}

/** @type {(name: string, count: number) => View} */
function retrying(name, count) {
  const address = href("tasks", { name, state: "retrying" });
  return count > 0 && h("small", {}, h("a", { href: address }, `${number(count)} retrying`));
}

/** @param {Job | Queue} job */
function failed({ name, failed }) {
  return failed > 0 ? h("a", { href: href("tasks", { name, state: "failed" }) }, counted(failed, "error")) : 0;
}

/** @param {Job} job */
function state(job) {
  if (job.state === "open" && job.running > 0) return badge("info", "Running");
  if (job.state === "open")
    return badge("neutral", job.committed + job.failed + job.delayed > 0 ? "Idle" : "Needs a worker");
  if (job.state !== "ended") return badge("neutral", capitalized(job.state));
  if (job.cancelled > 0) return badge("warning", "Cancelled");
  return job.failed > 0 ? badge("critical", "Failed") : badge("good", "Succeeded");
}
