// Applies the saved theme. This script blocks the first paint, so the page never flashes.

try {
  const theme = localStorage.getItem("tinykv-theme");
  if (theme) document.documentElement.dataset.theme = theme;
} catch {
  // The browser forbids storage, so the system's theme applies.
}
