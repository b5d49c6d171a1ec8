import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import typescript from "typescript-eslint";

export default defineConfig(
  { ignores: ["dist"] },
  js.configs.recommended,
  {
    files: ["src/**"],
    extends: [typescript.configs.strictTypeChecked],
    languageOptions: { parserOptions: { projectService: true } },
    rules: {
      "@typescript-eslint/explicit-module-boundary-types": "error",
      "@typescript-eslint/no-confusing-void-expression": ["error", { ignoreArrowShorthand: true }],
      "@typescript-eslint/restrict-template-expressions": ["error", { allowNumber: true }],
    },
  },
  {
    // Pages load these modules as they are.
    files: ["src/*.ts"],
    rules: {
      "no-restricted-globals": ["error", "Buffer", "process", "setImmediate"],
      "no-restricted-imports": ["error", { patterns: [{ regex: "^(?!\\./[\\w-]+\\.js$)", allowTypeImports: true }] }],
    },
  },
  {
    files: ["test/**"],
    languageOptions: { globals: { AbortController: "readonly", AbortSignal: "readonly" } },
  },
);
