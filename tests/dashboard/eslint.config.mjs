// Rules for the dashboard's scripts. They show users' text, and hold an operator's token.
import js from "@eslint/js";
import { importX } from "eslint-plugin-import-x";
import globals from "globals";

const AS_TEXT = "Build elements, so that users' text stays text.";
const NO_STORAGE = "The token must stay in memory.";
const STORAGE = ["localStorage", "sessionStorage", "indexedDB"];
const MARKUP = ["innerHTML", "outerHTML", "insertAdjacentHTML", "createContextualFragment"];

const restrictedGlobals = [
  ...STORAGE.map((name) => ({ name, message: NO_STORAGE })),
  { name: "DOMParser", message: AS_TEXT },
];
const EXTERNAL_URL = String.raw`/https?:\/\/(?!www\.w3\.org\/2000\/svg)[a-z0-9]/`;

export default [
  js.configs.recommended,
  {
    languageOptions: { globals: globals.browser },
    plugins: { "import-x": importX },
    rules: {
      "import-x/named": "error",
      "import-x/no-unresolved": "error",
      "no-eval": "error",
      "no-implied-eval": "error",
      "no-new-func": "error",
      "no-restricted-globals": [
        "error",
        ...restrictedGlobals,
        { name: "fetch", message: "Send requests through api.js." },
      ],
      "no-restricted-properties": [
        "error",
        ...MARKUP.map((property) => ({ property, message: AS_TEXT })),
        ...STORAGE.map((property) => ({ property, message: NO_STORAGE })),
        { object: "document", property: "write", message: AS_TEXT },
        { object: "document", property: "cookie", message: NO_STORAGE },
      ],
      "no-restricted-syntax": [
        "error",
        {
          selector: "CallExpression[callee.property.name='setAttribute'][arguments.0.value='style']",
          message: "The content security policy blocks this attribute. Use element.style.",
        },
        {
          selector: `Literal[value=${EXTERNAL_URL}], TemplateElement[value.raw=${EXTERNAL_URL}]`,
          message: "The dashboard loads nothing from other hosts.",
        },
        { selector: "Property[key.name='method']", message: "The dashboard sends only GET." },
      ],
    },
  },
  { files: ["**/api.js"], rules: { "no-restricted-globals": ["error", ...restrictedGlobals] } },
];
