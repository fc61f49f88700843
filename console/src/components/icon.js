// Line icons on a grid of 20 by 20.

import { html } from "../lib/html.js";

const CIRCLE = "M10 2.5a7.5 7.5 0 1 0 0 15a7.5 7.5 0 0 0 0-15";
const PATHS = {
  overview: "M3 3h5.5v7H3zM11.5 3H17v4h-5.5zM11.5 10H17v7h-5.5zM3 13h5.5v4H3z",
  keys: "M6.5 10a3.5 3.5 0 1 0 0 7a3.5 3.5 0 0 0 0-7M9 11l7.5-7.5M14.5 5.5l2.5 2.5M12 8l2 2",
  services: "M3 3.5h14V8.5H3zM3 11.5h14v5H3zM6 6h1M6 14h1",
  locks: "M4.5 9h11v8h-11zM7 9V6a3 3 0 0 1 6 0v3M10 12v2",
  leases: `${CIRCLE}M10 6v4l3 2`,
  znodes: "M7.5 2.5h5v4h-5zM2.5 13.5h5v4h-5zM12.5 13.5h5v4h-5zM10 6.5V10M5 13.5V10h10v3.5",
  load: "M2 10h3.5L8 4l4 12l2.5-6H18",
  access: "M10 3a3.2 3.2 0 1 0 0 6.4A3.2 3.2 0 0 0 10 3M4 17c0-6 12-6 12 0",
  backups: "M2.5 4h15v3.5h-15zM4 7.5V16h12V7.5M8 11h4",
  directory: "M2.5 4.5h5l2 2h8v9.5h-15z",
  file: "M5 2.5h6.5l4 4v11H5zM11 2.5V7h4.5",
  search: "M9 3.5a5.5 5.5 0 1 0 0 11a5.5 5.5 0 0 0 0-11M13 13l4 4",
  theme: `${CIRCLE}v15M10 6h3M10 10h5M10 14h3`,
  logout: "M8 3.5H4v13h4M8.5 10H17M14 7l3 3l-3 3",
  good: `${CIRCLE}M6.8 10.2l2.2 2.3l4.2-4.7`,
  warning: "M10 3l8 13.5H2zM10 8.5v3M10 14v.1",
  bad: `${CIRCLE}M10 6v4.5M10 13.5v.1`,
  accent: `${CIRCLE}M10 9.5V14M10 6.5v.1`,
  neutral: `${CIRCLE}M7 10h6`,
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {IconName} name */
export const icon = (name) =>
  html`<svg class="icon" viewBox="0 0 20 20" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
