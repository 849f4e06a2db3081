// Jobs and queues with the progress and the errors of their tasks, and schedules.

import { empty, loaded } from "../components/feedback.js";
import { card, progress } from "../components/layout.js";
import { badge } from "../components/status.js";
import { table } from "../components/table.js";
import { visible } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { capitalized, counted, duration, moment, number, UNKNOWN } from "../core/format.js";
import { load } from "../core/resource.js";
import { href } from "../core/route.js";

const INTERVAL_MS = 3000;
const DETAILS_INTERVAL_MS = 30_000;

/** @type {Page} */
export function jobsPage({ params, signal }) {
  const job = params.get("failed");
  const listed = load("jobs", {}, { signal, intervalMs: INTERVAL_MS });
  const schedules = load("schedules", {}, { signal, intervalMs: DETAILS_INTERVAL_MS });
  const failures = job ? load("failures", { job }, { signal, intervalMs: DETAILS_INTERVAL_MS }) : null;
  return () =>
    loaded(
      listed,
      ({ jobs, queues }) => [
        job && failures && loaded(failures, (response) => failuresCard(job, response)),
        queuesCard(queues),
        card("All jobs", counted(jobs.length, "job"), jobsTable(jobs)),
        loaded(schedules, schedulesCard, "Schedules need the same permission as `sinew job schedule`."),
      ],
      "It needs the same permission as `sinew job list`.",
    );
}

/** @type {(job: string, response: Responses["failures"]) => View} */
function failuresCard(job, { failures }) {
  return card(
    `Failed tasks of ${visible(job)}`,
    `The first ${counted(failures.length, "task")}`,
    table(failures, (row) => String(row.task), [
      ["Task", (row) => h("span.data", {}, visible(String(row.task)))],
      ["Attempts", (row) => row.attempts, "number"],
      ["Last error", (row) => h("span.data", {}, visible(row.error, "\n")), "wide"],
    ]),
  );
}

/** @param {Responses["schedules"]} response */
function schedulesCard({ schedules, more }) {
  if (schedules.length === 0) return null;
  return card(
    "Schedules",
    more && `The first ${schedules.length}`,
    table(schedules, (row) => row.name, [
      ["Schedule", (row) => h("strong", {}, visible(row.name))],
      ["Times", (row) => [h("span.data", {}, visible(row.cron)), h("small", {}, visible(row.zone))], "wide"],
      ["Next job", (row) => (row.next_unix_ms === null ? UNKNOWN : moment(row.next_unix_ms))],
      ["Current job", (row) => (row.running ? h("span.data", {}, visible(row.running)) : UNKNOWN)],
      ["Skipped", (row) => number(row.skipped), "number"],
    ]),
  );
}

/** @param {Queue[]} queues */
function queuesCard(queues) {
  if (queues.length === 0) return null;
  return card(
    "Queues",
    counted(queues.length, "queue"),
    table(queues, (queue) => queue.name, [
      ["Queue", (queue) => h("strong", {}, visible(queue.name)), "wide"],
      ["State", (queue) => badge(queue.state === "open" ? "info" : "neutral", capitalized(queue.state))],
      ["Ready", (queue) => number(queue.ready), "number"],
      ["Oldest ready", (queue) => (queue.ready > 0 ? duration(queue.oldest_age_ms) : UNKNOWN), "number"],
      ["Delayed", (queue) => number(queue.delayed), "number"],
      ["Running", (queue) => number(queue.running), "number"],
      ["Failed", failed, "number"],
    ]),
  );
}

/** @param {Job[]} jobs */
function jobsTable(jobs) {
  if (jobs.length === 0)
    return empty("No jobs", "A job distributes tasks to workers. Create one with `sinew job submit`.");
  const activeFirst = jobs.toSorted((a, b) => Number(a.state === "ended") - Number(b.state === "ended"));
  return table(activeFirst, (job) => job.name, [
    ["Job", (job) => [h("strong", {}, visible(job.name)), job.reason && h("small", {}, visible(job.reason))]],
    ["Tasks finished", finished, "wide"],
    ["State", state],
    ["Waiting", (job) => number(job.initial + job.delayed), "number"],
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
function failed({ name, failed }) {
  return failed > 0 ? h("a", { href: href("jobs", { failed: name }) }, counted(failed, "error")) : 0;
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
