// The tasks of one job or queue: a page of those in a state, or a single one.

import { keyLink, valuePreview } from "../components/data.js";
import { empty, loaded } from "../components/feedback.js";
import { card, figures, pager, searchForm } from "../components/layout.js";
import { badge } from "../components/status.js";
import { table } from "../components/table.js";
import { valueViewer } from "../components/value.js";
import { visible } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { capitalized, moment, number, UNKNOWN } from "../core/format.js";
import { load } from "../core/resource.js";
import { href } from "../core/route.js";

const INTERVAL_MS = 5000;
const PERMISSION = "It needs the same permission as `sinew queue status` or `sinew job result`.";

/** @type {Record<string, Tone>} The states by which tasks can be listed. */
const TONES = {
  ready: "info",
  delayed: "neutral",
  retrying: "warning",
  running: "info",
  committed: "good",
  failed: "critical",
  cancelled: "neutral",
};

/** @typedef {{ name: string, state: string, from: Base64, id: string }} Address */

/** @type {Page} */
export function tasksPage({ params, signal }) {
  const { name = "", state = "", from = "", id = "" } = Object.fromEntries(params);
  const address = { name, state, from, id };
  const listed = load("tasks", address, { signal, intervalMs: INTERVAL_MS });
  const details = taskViewer(name);
  /** @param {string} wanted */
  const search = (wanted) => location.assign(href("tasks", { name, state, id: wanted }));
  /** @param {{ target: HTMLSelectElement }} event */
  const onchange = (event) => location.assign(href("tasks", { name, state: event.target.value }));
  const options = Object.keys(TONES).map((value) => h("option", { value }, capitalized(value)));

  return () => [
    h(
      "div.toolbar",
      {},
      searchForm("ID of a task", "ID of a task, or its number in a job", id, search),
      id
        ? h("a.button", { href: href("tasks", { name, state }) }, "Show the list")
        : h(
            "select",
            { value: state, onchange, "aria-label": "State" },
            h("option", { value: "" }, "All states"),
            options,
          ),
    ),
    loaded(listed, (page) => (id ? details(page.tasks[0]) : listCard(page, address)), PERMISSION),
  ];
}

/** @type {(page: Responses["tasks"], address: Address) => View} */
function listCard({ queue, tasks, next }, { name, state, from }) {
  const listed = table(tasks, (task) => task.id, [
    ["Task", (task) => h("a.data.name", { href: href("tasks", { name, state, id: task.id }) }, visible(task.id))],
    tasks.some((task) => task.target) && ["Target", (task) => (task.target ? keyLink(task.target) : UNKNOWN), "wide"],
    ["State", stateBadge],
    tasks.some((task) => task.payload.value_bytes > 0) && ["Payload", (task) => valuePreview(task.payload), "wide"],
    tasks.some((task) => times(task).length > 0) && ["Time", timesCell],
    ["Failed attempts", (task) => number(task.failures), "number"],
    ["Result or last error", outcome, "wide"],
  ]);
  const advice = next
    ? "Choose Older to search further."
    : `The ${queue ? "queue" : "job"} has no ${from && "further "}such tasks.`;
  return card(
    `${capitalized(state || "all")} tasks of ${visible(name)}`,
    queue ? "Newest first, by due time or last run" : "Last first",
    tasks.length > 0 ? listed : empty("No tasks found", advice),
    pager({
      Newest: from && href("tasks", { name, state }),
      Older: next && href("tasks", { name, state, from: next }),
    }),
  );
}

/** @type {(name: string) => (task: Task) => View} */
function taskViewer(name) {
  const payload = valueViewer("Payload");
  const result = valueViewer("Result");
  return (task) => [
    h("p.data.path", {}, `${visible(name)}/${visible(task.id)}`),
    figures({
      State: [stateBadge(task), task.replaced && h("small", {}, "a replacement waits")],
      "Failed attempts": number(task.failures),
      Conflicts: number(task.conflicts),
      ...Object.fromEntries(times(task)),
      ...(task.target && { Target: keyLink(task.target) }),
      ...(task.key && { Key: h("span.data", {}, visible(task.key)) }),
      ...(task.worker && { Worker: h("span.data", {}, visible(task.worker)) }),
    }),
    task.error && card("Last error", null, h("pre.data.value", { tabindex: 0 }, task.error)),
    payload(task.payload),
    task.state === "committed" && result(task.result),
  ];
}

/** @param {Task} task */
function stateBadge({ state }) {
  return badge(TONES[state] ?? "neutral", capitalized(state));
}

/** @param {Task} task Its known times, with their labels. */
function times({ added_unix_ms: Added, due_unix_ms: Due, started_unix_ms: Started }) {
  return Object.entries({ Added, Due, Started }).flatMap(([label, unixMs]) =>
    unixMs ? [[label, moment(unixMs)]] : [],
  );
}

/** @param {Task} task */
function timesCell(task) {
  return times(task).map(([label, time]) => h("small.time", {}, `${label} ${time}`));
}

/** @param {Task} task Further lines of an error are details, such as a traceback. */
function outcome({ state, result, error }) {
  if (state === "committed") return valuePreview(result);
  return error ? h("span.data", {}, error.split("\n")[0]) : UNKNOWN;
}
