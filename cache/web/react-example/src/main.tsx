// Opens the cache for the user and the site in the page's address, such as `?user=bob&site=1`.

import { open } from "flexlog-cache";
import { CacheProvider, usePresence, useStatus } from "flexlog-cache/react";
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { ORDER, PREFIX } from "./model";
import { collectLostNotes, LostNotes } from "./LostNotes";
import { Tasks } from "./Tasks";

const query = new URLSearchParams(location.search);
const user = query.get("user") ?? "ann";
const nearest = Number(query.get("site"));
const sites: string[] = await (await fetch("/sites")).json();
const cache = await open({
  sites: [...sites.slice(nearest), ...sites.slice(0, nearest)],
  token: async () => (await fetch(`/token?${new URLSearchParams({ user })}`)).text(),
  disk: user,
});
collectLostNotes(cache);
// Holds all notes, so that they open offline. Unlike `hold`, a listener also waits for a site.
cache.on(PREFIX, () => {});

function StatusLine() {
  const status = useStatus();
  const others = usePresence(ORDER, true).value?.map((peer) => peer.who) ?? [];
  const isSaved = status?.saved && status.undurable === 0;
  return (
    <p>
      <label>
        <input type="checkbox" onChange={(event) => (event.target.checked ? cache.disconnect() : cache.connect())} />
        Work offline
      </label>
      {" · "}
      <span role="status">{status?.site ? (isSaved ? "Up to date" : "Saving") : "Not connected"}</span>
      {" · "}
      {others.length > 0 && `Also here: ${others.join(", ")}`}
      {others.length === 0 && <a href="?user=bob&site=1" target="_blank">Open as bob</a>}
    </p>
  );
}

createRoot(document.getElementById("root")!).render(
  <StrictMode>
    <CacheProvider cache={cache}>
      <h1>FlexLog tasks</h1>
      <StatusLine />
      <LostNotes />
      <Tasks user={user} />
    </CacheProvider>
  </StrictMode>,
);
