// Three sites as processes, of which one is killed, or two are lost permanently.

import assert from "node:assert/strict";
import { test } from "node:test";
import { MemoryDisk, next, openFor, shows } from "./support/caches.js";
import { eventually, startSites } from "./support/processes.js";

test("a cache fails over when its site is killed, and each write applies once", async (t) => {
  const { sites, token, kill } = await startSites(3);
  t.after(kill);
  const addresses = sites.map((site) => site.address);
  const cache = await openFor(t, { sites: addresses, token });
  const other = await openFor(t, { sites: addresses.slice(2), token });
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

test("a cache that has seen writes lost with two sites is rewound, and its text is recreated", async (t) => {
  const { sites, logs, token, up, command, kill } = await startSites(3);
  t.after(kill);
  const [first, second, third] = sites;
  assert(first && second && third);
  const disk = new MemoryDisk();
  const before = await openFor(t, { sites: [first.address], token, disk });
  const text = (await before.text("list/note")).getText();
  text.insert(0, "kept");
  const remoteDoc = await (await openFor(t, { sites: [third.address], token })).text("list/note");
  await eventually(() => remoteDoc.getText().length > 0);
  await third.kill();
  text.insert(4, " lost");
  text.doc?.destroy();
  await eventually(() => before.status.undurable === 0);
  await before.close();

  const lost = [];
  for (const { log } of [first, second]) {
    lost.push(JSON.parse(await command("status", "--cluster", log, "--json")).site);
  }
  await Promise.all([first, second, ...logs.slice(0, 2)].map((child) => child.kill()));
  const cache = await openFor(t, { sites: [(await up(third.log)).address], token, disk });
  const [rewound, doc] = [next(cache, "rewound"), await cache.text("list/note")];
  assert.equal(doc.getText().toJSON(), "kept lost");
  for (const id of lost) await command("remove", id, "--cluster", third.log);
  await rewound;
  assert(doc.isDestroyed);
  assert.equal((await cache.text("list/note")).getText().toJSON(), "kept");
});
