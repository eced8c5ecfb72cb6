// The prompt for a token.

import { byId, setText, setVisible } from "./dom.js";

const WRAPPING = /^[\s\p{Cf}\p{Quotation_Mark}`]+|[\s\p{Cf}\p{Quotation_Mark}`]+$/gu; // added by chats and editors
const NOT_IN_A_HEADER = /[^ -~]/u;

export class Login {
  #dialog = byId("login");
  #field = byId("token");

  constructor(onToken) {
    byId("login-form").addEventListener("submit", (event) => {
      event.preventDefault();
      const token = this.#field.value.replace(WRAPPING, "");
      const [character] = token.match(NOT_IN_A_HEADER) ?? [];
      if (character) {
        const code = character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
        this.ask(`A token cannot contain "${character}" (U+${code}). Copy it again from its source.`);
        return;
      }
      this.#field.value = "";
      this.#dialog.close();
      onToken(token);
    });
  }

  /** Open the prompt. `problem` says what was wrong with the last token, if there was one. */
  ask(problem = "") {
    setVisible(byId("login-wrong"), problem !== "");
    setText(byId("login-wrong"), problem);
    this.#field.value = "";
    if (!this.#dialog.open) this.#dialog.showModal();
  }
}
