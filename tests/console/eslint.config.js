import js from "@eslint/js";

const PARSE_MARKUP = ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTMLUnsafe", "createContextualFragment"];

export default [
  js.configs.recommended,
  // tsc finds undefined names, and knows the globals of browsers and of Node.js.
  { rules: { "no-undef": "off", eqeqeq: "error", "prefer-const": "error", "max-len": ["error", 120] } },
  {
    files: ["console/**/*.js"],
    rules: { "no-restricted-properties": ["error", ...PARSE_MARKUP.map((property) => ({ property }))] },
  },
];
