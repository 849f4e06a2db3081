// Line icons on a grid of 20 by 20. Each tone has its own shape, so that no state depends on colour.

import { h } from "../core/dom.js";

const CIRCLE = "M10 2.5a7.5 7.5 0 1 0 0 15a7.5 7.5 0 1 0 0-15";

/** @type {Record<string, string>} */
const PATHS = {
  good: `${CIRCLE}M6.7 10.2l2.3 2.3 4.3-4.8`,
  info: `${CIRCLE}M10 9.5v4M10 6.5v.1`,
  neutral: `${CIRCLE}M7 10h6`,
  warning: "M10 3l8 14H2zM10 8.5v3M10 14.3v.1",
  critical: "M7 2.5h6L17.5 7v6L13 17.5H7L2.5 13V7zM7.5 7.5l5 5M12.5 7.5l-5 5",
  overview: "M2 10h3.5L8 4l4 12 2.5-6H18",
  events: "M4 3v14M4 4h12l-3 3.5 3 3.5H4",
  slow: `${CIRCLE}M10 6v4.3l3 1.7`,
  map: "M3 3h5.5v5.5H3zM11.5 3H17v5.5h-5.5zM3 11.5h5.5V17H3zM11.5 11.5H17V17h-5.5z",
  keys: "M6.5 10a3.5 3.5 0 1 0 0 7a3.5 3.5 0 1 0 0-7M9 11l7.5-7.5M14 6l2.5 2.5",
  prefixes: "M3 4.5h14M3 10h9M3 15.5h5",
  clients: "M3 4h14v9H3zM7 17h6M10 13v4",
  limits: "M4 16a7.5 7.5 0 1 1 12 0M10 11.5L13.5 7",
  leases: "M4.5 9h11v8h-11zM7 9V6a3 3 0 0 1 6 0v3",
  transactions: "M3 6.5h13l-3-3M17 13.5H4l3 3",
  jobs: "M3 5.5L4.5 7l3-3M3 14l1.5 1.5 3-3M11 6h6M11 14h6",
  theme: `${CIRCLE}v15M10 7h6.5M10 10h7M10 13h6.5`,
  menu: "M3 5h14M3 10h14M3 15h14",
  logout: "M8 3H4v14h4M8 10h9M14 7l3 3-3 3",
};

/** @param {string} name */
export function icon(name) {
  return h("svg.icon", { viewBox: "0 0 20 20", "aria-hidden": true }, h("path", { d: PATHS[name] }));
}
