// The rules for scripts/check/lint-scripts, which also installs ESLint and its plugins.

import { realpathSync } from "node:fs";
import { createRequire } from "node:module";

// npx keeps the plugins beside ESLint, outside the checkout.
const load = createRequire(realpathSync(process.argv[1]));
const javascript = load("@eslint/js");
const typescript = load("typescript-eslint");
const globals = load("globals");
const browser = ["frontend/**"];

export default load("eslint/config").defineConfig(
  { linterOptions: { reportUnusedDisableDirectives: "error" } },
  javascript.configs.recommended,
  { rules: { eqeqeq: ["error", "smart"], "no-var": "error", "prefer-const": "error" } },
  { files: browser, languageOptions: { globals: globals.browser } },
  { ignores: browser, languageOptions: { globals: globals.node } },
  { files: ["**/*.{ts,mts,cts,tsx}"], extends: [typescript.configs.recommended] },
  {
    files: ["client/typescript/src/**"],
    extends: [typescript.configs.recommendedTypeChecked],
    languageOptions: { parserOptions: { projectService: true } },
    rules: { "@typescript-eslint/explicit-module-boundary-types": "error" },
  },
  // Tests pass arguments that the types forbid.
  { files: ["**/tests/**"], rules: { "@typescript-eslint/no-explicit-any": "off" } },
);
