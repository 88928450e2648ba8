// A shopping list that works offline. The URL may name the user, the list and the preferred site, as in
// ?user=bob&list=42&site=2.

import { open } from "flexlog-cache";

/** @import { Cache, Status, View } from "flexlog-cache" */

const query = new URLSearchParams(location.search);
const user = query.get("user") ?? "ann";
const list = `list/${query.get("list") ?? "42"}/`;
const preferred = Number(query.get("site") ?? 1);

/**
 * @template {HTMLElement} E
 * @param {string} id
 * @param {new () => E} type
 */
function element(id, type) {
  const found = document.getElementById(id);
  if (!(found instanceof type)) throw new Error(`the page lacks #${id}`);
  return found;
}

const item = element("item", HTMLInputElement);
const items = element("items", HTMLUListElement);
const offline = element("offline", HTMLInputElement);
const checkout = element("checkout", HTMLButtonElement);

/**
 * @param {string} text
 * @param {"good" | "bad"} tone
 */
function notify(text, tone) {
  Object.assign(element("notice", HTMLElement), { textContent: text, className: tone });
}

/** @param {unknown} error */
const showError = (error) => notify(error instanceof Error ? error.message : String(error), "bad");

/** @param {string} path */
async function get(path) {
  const response = await fetch(path, { cache: "no-store" });
  if (!response.ok) throw new Error(`${path} returned status ${response.status}: check that the demo is running`);
  return response;
}

/**
 * @param {Cache} cache
 * @param {View} view
 */
function showList(cache, view) {
  const focused = [...items.children].findIndex((row) => row.contains(document.activeElement));
  const rows = view.set(`${list}items`).map((member) => {
    const button = document.createElement("button");
    button.textContent = typeof member === "string" ? member : JSON.stringify(member);
    button.title = "Mark as bought";
    button.addEventListener("click", () => {
      // One transaction, so every user sees both writes or neither.
      const bought = cache.transact((tx) => {
        tx.set(`${list}items`).remove(member);
        tx.counter(`${list}bought`).add(1);
      });
      bought.catch(showError);
    });
    const row = document.createElement("li");
    row.append(button);
    return row;
  });
  items.replaceChildren(...rows);
  if (focused >= 0) ((rows[focused] ?? rows.at(-1))?.querySelector("button") ?? item).focus();
  element("empty", HTMLElement).hidden = rows.length > 0;
  element("counts", HTMLElement).textContent = `${rows.length} to buy, ${view.counter(`${list}bought`)} bought`;
}

/**
 * @param {Status} status
 * @param {string[]} sites
 */
function showStatus(status, sites) {
  let connection = status.offline ? "Offline" : "Connecting";
  if (status.site) connection = `Online at site ${sites.indexOf(status.site) + 1}`;
  const line = element("status", HTMLElement);
  let disk = status.saved ? "saved" : "saving";
  if (status.diskProblem) disk = `not saved: ${status.diskProblem}`;
  const text = [connection, user, `${status.unsent} unsent`, disk];
  // A user who went offline on purpose needs no explanation.
  if (status.offline && navigator.onLine && !offline.checked) text.push(status.siteProblem ?? "");
  line.textContent = text.filter(Boolean).join(" · ");
  line.className = status.diskProblem ? "bad" : status.site ? "good" : "warn";
  // Procedures run at a site.
  checkout.disabled = status.offline;
}

/** @param {Cache} cache */
async function showNotes(cache) {
  let editor;
  try {
    editor = await import("./editor.js");
  } catch {
    // The libraries are not bundled yet.
    element("no-editor", HTMLElement).hidden = false;
    return;
  }
  /** @param {string[]} users */
  const onUsers = (users) => {
    element("users", HTMLElement).textContent = users.length > 0 ? `Also here: ${users.join(", ")}` : "";
  };
  const parent = element("editor", HTMLElement);
  await editor.showEditor(cache, { name: `${list}notes`, user, parent, onUsers, onError: showError });
}

async function start() {
  /** @type {string[]} */
  const sites = await (await get("/sites")).json();
  const cache = await open({
    sites: [...sites.slice(preferred - 1), ...sites.slice(0, preferred - 1)],
    token: async () => (await get(`/token?${new URLSearchParams({ user })}`)).text(),
    disk: user,
  });
  cache.on(list, (view) => showList(cache, view));
  cache.addEventListener("status", ({ detail }) => showStatus(detail, sites));
  cache.addEventListener("refused", ({ detail }) => showError(detail.error));
  cache.addEventListener("error", ({ detail }) => showError(detail));
  showStatus(cache.status, sites);

  offline.checked = sessionStorage.getItem("offline") === "true";
  if (offline.checked) cache.disconnect();
  offline.addEventListener("change", () => {
    sessionStorage.setItem("offline", String(offline.checked));
    if (offline.checked) cache.disconnect();
    else cache.connect();
  });

  element("form", HTMLFormElement).addEventListener("submit", (event) => {
    event.preventDefault();
    const text = item.value.trim();
    item.value = "";
    notify("", "good");
    if (text) cache.transact((tx) => tx.set(`${list}items`).add(text)).catch(showError);
  });
  checkout.addEventListener("click", () => {
    cache.call("checkout", list).then((receipt) => notify(`Checked out, with receipt ${receipt}.`, "good"), showError);
  });
  offline.disabled = false;
  element("add", HTMLButtonElement).disabled = false;

  query.set("user", user === "ann" ? "bob" : "ann");
  element("neighbor", HTMLAnchorElement).href = `?${query}`;
  query.set("site", String((preferred % sites.length) + 1));
  element("other", HTMLAnchorElement).href = `?${query}`;
  await showNotes(cache);
}

start().catch(showError);
