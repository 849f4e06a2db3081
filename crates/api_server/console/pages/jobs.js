// Jobs and the progress of their tasks.

import { empty, loaded } from "../components/feedback.js";
import { card, progress } from "../components/layout.js";
import { badge } from "../components/status.js";
import { table } from "../components/table.js";
import { visible } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { capitalized, counted, number } from "../core/format.js";
import { load } from "../core/resource.js";

const INTERVAL_MS = 3000;

/** @type {Page} */
export function jobsPage({ signal }) {
  const listed = load("jobs", {}, { signal, intervalMs: INTERVAL_MS });
  return () =>
    loaded(
      listed,
      ({ jobs }) => card("All jobs", counted(jobs.length, "job"), jobsTable(jobs)),
      "It needs the same permission as `sinew job list`.",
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
    ["Failed", (job) => number(job.failed), "number"],
    ["Retries", (job) => number(job.repeated), "number"],
  ]);
}

/** @param {Job} job */
function finished(job) {
  const done = job.committed + job.failed + job.cancelled;
  const total = done + job.initial + job.running + job.delayed;
  return progress(`Progress of ${job.name}`, done, total, `${number(done)} of ${number(total)}`);
}

/** @param {Job} job */
function state(job) {
  if (job.state === "open") return badge("info", "Running");
  if (job.state !== "ended") return badge("neutral", capitalized(job.state));
  if (job.cancelled > 0) return badge("warning", "Cancelled");
  return job.failed > 0 ? badge("critical", "Failed") : badge("good", "Succeeded");
}
