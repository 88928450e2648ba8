// Routes the URL to its view, or asks for a token.

import { token } from "./api.js";
import { color } from "./color.js";
import { colors } from "./colors.js";
import { field, h, notice, prose } from "./dom.js";
import { overview } from "./overview.js";
import { View } from "./view.js";

const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const tokenButton = /** @type {HTMLElement} */ (document.getElementById("token"));
let shown = new AbortController();

/** Aborts the current view, and returns the abort signal of the next. */
function leave() {
  shown.abort();
  shown = new AbortController();
  tokenButton.textContent = token.get() ? "Forget token" : "Use a token";
  tokenButton.hidden = !token.get();
  return shown.signal;
}

function route() {
  const [path, ...query] = location.hash.split("?");
  const view = new View(leave(), new URLSearchParams(query.join("?")), (problem) => {
    if (problem.code === "unauthenticated") login(token.get() ? problem.message : null);
    if (problem.code === "denied") tokenButton.hidden = false;
  });
  const name = view.params.get("name");
  const isColors = path === "#/colors";
  const head = !isColors ? overview(view) : name ? color(view, name) : colors(view);
  main.replaceChildren(head, view.alert, view.body);
  document.title = `${isColors ? name || "Colors" : "Cluster"} · FlexLog`;
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.getAttribute("href") === (isColors ? path : "#/") ? "page" : null;
  }
}

/** For a keyboard or a screen reader, a new view begins at its heading. */
function enter() {
  route();
  scrollTo(0, 0);
  main.querySelector("h1")?.focus({ preventScroll: true });
}

/** @param {string | null} refusal why the last token did not do */
function login(refusal) {
  token.forget();
  leave();
  const input = field({ type: "password", required: true, pattern: "\\s*[!-~]+\\s*", title: "A token has no spaces." });
  const form = h(
    "form",
    { class: "card login" },
    h("h1", {}, "Enter a token"),
    h("p", { class: "muted" }, ...prose("This cluster requires a token, from `flexlog token create`. It is kept until this tab is closed.")),
    refusal && h("div", { role: "alert" }, notice("bad", "The token was not accepted:", refusal)),
    h("label", {}, "Token", input),
    h("button", { class: "primary" }, "Continue"),
  );
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    token.set(input.value.trim());
    enter();
  });
  main.replaceChildren(form);
  input.focus();
}

tokenButton.addEventListener("click", () => {
  if (!token.get()) return login(null);
  token.forget();
  enter();
});
addEventListener("hashchange", enter);
route();
