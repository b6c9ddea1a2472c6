import js from "@eslint/js";
import ts from "typescript-eslint";

// The rules that need types take three times as long.
const withTypes = process.env.GRAVEN_LONG === "1";

export default [
  js.configs.recommended,
  ...(withTypes ? ts.configs.recommendedTypeChecked : ts.configs.recommended),
  {
    languageOptions: { parserOptions: { projectService: withTypes } },
    rules: { "max-len": ["error", { code: 120, comments: 100 }] },
  },
];
