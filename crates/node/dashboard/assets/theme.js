// The colour theme: the system's, until the user picks the other one.

const STORAGE_KEY = "skein-theme";
const systemIsDark = matchMedia("(prefers-color-scheme: dark)");

export function isDark() {
  const chosen = document.documentElement.dataset.theme;
  return chosen ? chosen === "dark" : systemIsDark.matches;
}

export function restoreTheme() {
  try {
    document.documentElement.dataset.theme = localStorage.getItem(STORAGE_KEY) ?? "";
  } catch {
    // The browser blocks storage, so the system's theme applies.
  }
}

export function toggleTheme() {
  const dark = !isDark();
  const chosen = dark === systemIsDark.matches ? "" : dark ? "dark" : "light";
  document.documentElement.dataset.theme = chosen;
  try {
    localStorage.setItem(STORAGE_KEY, chosen);
  } catch {
    // The choice lasts until the page is loaded again.
  }
}
