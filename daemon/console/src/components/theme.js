// Switches between light and dark. The system's preference applies until the user chooses.

import { h } from "../lib/dom.js";

const THEME_ITEM = "kvdb.theme";
const THEMES = { "light dark": "System theme", light: "Light", dark: "Dark" };

export function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem(THEME_ITEM) ?? "";
}

export function themeMenu() {
  const chosen = localStorage.getItem(THEME_ITEM);
  const options = Object.entries(THEMES).map(([value, label]) =>
    h("option", { value, selected: value === chosen }, label),
  );
  const menu = h("select", { "aria-label": "Theme" }, options);
  menu.onchange = () => {
    localStorage.setItem(THEME_ITEM, menu.value);
    applyTheme();
  };
  return menu;
}
