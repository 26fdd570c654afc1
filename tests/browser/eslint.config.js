// The lint rules for all JavaScript in the repository. Run ESLint from the repository's root.

import js from "@eslint/js";
import globals from "globals";

export default [
  { ignores: ["**/vendor/"] },
  js.configs.recommended,
  { rules: { eqeqeq: "error", "no-var": "error", "prefer-const": "error" } },
  {
    files: ["crates/**/*.js"],
    languageOptions: { globals: { ...globals.browser, uPlot: "readonly" } },
    // Only the server's templates turn text into markup, because they escape it.
    rules: {
      "no-restricted-properties": [
        "error",
        ...["innerHTML", "outerHTML", "insertAdjacentHTML"].map((property) => ({ property })),
      ],
    },
  },
  { files: ["examples/**/*.js"], languageOptions: { globals: globals.node } },
  // A test also contains functions that run in the browser.
  {
    files: ["tests/**/*.js"],
    languageOptions: { globals: { ...globals.node, ...globals.browser } },
  },
];
