// The list of pages, in the order of the navigation.

import { empty } from "../components/feedback.js";
import { eventsPage } from "./events.js";
import { jobsPage } from "./jobs.js";
import { keyPage } from "./keys/detail.js";
import { keysPage } from "./keys/list.js";
import { leasesPage } from "./leases.js";
import { limitsPage } from "./limits.js";
import { mapPage } from "./map/page.js";
import { overviewPage } from "./overview/page.js";
import { slowPage } from "./slow.js";
import { tasksPage } from "./tasks.js";
import { clientsPage, prefixesPage } from "./top.js";
import { transactionsPage } from "./transactions.js";

/**
 * @typedef {object} Entry
 * @property {string} name Its name in the URL, and that of its icon.
 * @property {string} title
 * @property {Page} open
 * @property {string} [parent] The page that represents it in the navigation.
 * @property {boolean} [isLive] Whether it shows the overview, and so needs frequent updates of it.
 */

/** @type {Entry[]} */
export const PAGES = [
  { name: "overview", title: "Overview", open: overviewPage, isLive: true },
  { name: "events", title: "Events", open: eventsPage },
  { name: "map", title: "Map", open: mapPage, isLive: true },
  { name: "keys", title: "Keys", open: keysPage },
  { name: "key", title: "Key", open: keyPage, parent: "keys" },
  { name: "prefixes", title: "Hot prefixes", open: prefixesPage },
  { name: "clients", title: "Clients", open: clientsPage },
  { name: "slow", title: "Slow requests", open: slowPage },
  { name: "limits", title: "Limits", open: limitsPage },
  { name: "leases", title: "Leases and locks", open: leasesPage },
  { name: "transactions", title: "Transactions", open: transactionsPage },
  { name: "jobs", title: "Jobs", open: jobsPage },
  { name: "tasks", title: "Tasks", open: tasksPage, parent: "jobs" },
];

/** @type {Entry} */
export const NOT_FOUND = {
  name: "",
  title: "Not found",
  open: () => () => empty("There is no such page", "Check the address, or choose a page from the navigation."),
};
