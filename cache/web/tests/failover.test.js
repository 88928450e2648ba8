// Sites as processes, one of which is killed. Of three the other two go on making writes durable.

import assert from "node:assert/strict";
import { test } from "node:test";
import { next, openFor, shows } from "./support/caches.js";
import { startSites } from "./support/processes.js";

test("a cache moves on when its site is killed, and each write counts once", async (t) => {
  const { sites, token, kill } = await startSites(3);
  t.after(kill);
  const addresses = sites.map((site) => site.address);
  const [cache, other] = [await openFor(t, { sites: addresses, token }), await openFor(t, { sites: addresses.slice(2), token })];
  const count = () => cache.transact((tx) => tx.counter("list/n").add(1));
  await cache.hold("list/");
  await (await count()).durable();
  assert.equal(cache.status.site, addresses[0]);

  const moved = next(cache, "moved");
  for (let at = 0; at < 50; at += 1) await count();
  await sites[0]?.kill();
  await (await count()).durable();
  assert.notEqual((await moved).site, addresses[0]);
  assert.equal((await cache.transact((tx) => tx.counter("list/n").get())).value, 52);
  await shows(other, "list/", (view) => view.counter("list/n") === 52);
});
