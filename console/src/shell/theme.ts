// Dark or light: as the user has chosen here or in Cockpit, and otherwise as the system is.
import { inCockpit } from "../api/cockpit";

const KEY = inCockpit ? "shell:style" : "csvfs:style";
const system = matchMedia("(prefers-color-scheme: dark)");

function isDark() {
  const chosen = localStorage.getItem(KEY) ?? "auto";
  return chosen === "auto" ? system.matches : chosen === "dark";
}

const apply = () => document.documentElement.classList.toggle("pf-v6-theme-dark", isDark());

export function followTheme() {
  apply();
  system.addEventListener("change", apply);
  addEventListener("storage", apply);
}

export function toggleTheme() {
  const other = isDark() ? "light" : "dark";
  localStorage.setItem(KEY, isDark() === system.matches ? other : "auto");
  apply();
}
