// The choice between the system's theme, the light one and the dark one. The browser remembers it.

import { h, redraw } from "../core/dom.js";
import { icon } from "./icon.js";

const THEMES = ["system", "light", "dark"];
const SETTING = "sinew-theme";

const { dataset } = document.documentElement;
dataset.theme = localStorage.getItem(SETTING) ?? THEMES[0];

export function themeButton() {
  return h("button.nav-item", { onclick: nextTheme }, icon("theme"), `Theme: ${dataset.theme}`);
}

function nextTheme() {
  dataset.theme = THEMES[(THEMES.indexOf(dataset.theme ?? "") + 1) % THEMES.length];
  localStorage.setItem(SETTING, dataset.theme);
  redraw();
}
