// A shopping list that works offline. The address may name the user, the list and the preferred site: ?user=bob&list=42&site=2.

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
const complain = (error) => notify(error instanceof Error ? error.message : String(error), "bad");

/** @param {string} path */
async function get(path) {
  const response = await fetch(path);
  if (!response.ok) throw new Error(`${path} answers with ${response.status}`);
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
      // Both or neither, everywhere.
      const bought = cache.transact((tx) => {
        tx.set(`${list}items`).remove(member);
        tx.counter(`${list}bought`).add(1);
      });
      bought.catch(complain);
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
  const place = status.site ? `Online at site ${sites.indexOf(status.site) + 1}` : status.offline ? "Offline" : "Connecting";
  const line = element("status", HTMLElement);
  const text = [place, user, `${status.unsent} unsent`, status.diskProblem && `not saved: ${status.diskProblem}`];
  // Unless the user knows why.
  if (status.offline && navigator.onLine && !offline.checked) text.push(status.siteProblem);
  line.textContent = text.filter(Boolean).join(" · ");
  line.className = status.diskProblem ? "bad" : status.site ? "good" : "warn";
  // A call needs a site.
  checkout.disabled = status.offline;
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
  cache.addEventListener("refused", ({ detail }) => complain(detail.error));
  cache.addEventListener("error", ({ detail }) => complain(detail));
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
    if (text) cache.transact((tx) => tx.set(`${list}items`).add(text)).catch(complain);
  });
  checkout.addEventListener("click", () => {
    cache.call("checkout", list).then((receipt) => notify(`Checked out, with receipt ${receipt}.`, "good"), complain);
  });
  offline.disabled = element("add", HTMLButtonElement).disabled = false;

  query.set("user", user === "ann" ? "bob" : "ann");
  query.set("site", String((preferred % sites.length) + 1));
  element("other", HTMLAnchorElement).href = `?${query}`;
}

start().catch(complain);
