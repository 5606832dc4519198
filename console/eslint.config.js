// `make check` runs ESLint on the files that scripts/lint-exempt.txt does not list.
import js from "@eslint/js";
import typescript from "typescript-eslint";

export default [js.configs.recommended, ...typescript.configs.recommended];
