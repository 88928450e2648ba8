// A task is an item of one list, which gives it its id and its place. Each field is a key of a map, so that users who
// move, rename and tick one task at the same time all keep their changes.

import type { Transaction } from "flexlog-cache";

export const PREFIX = "list/tasks/";
export const ORDER = `${PREFIX}order`;
export const TITLES = `${PREFIX}titles`;
/** The user who has last changed each title. */
export const RENAMERS = `${PREFIX}renamers`;
export const DONE = `${PREFIX}done`;
export const noteOf = (id: string) => `${PREFIX}notes/${id}`;

export function addTask(tx: Transaction, title: string) {
  const id = tx.list(ORDER).push(null);
  tx.map<string>(TITLES).put(id, title);
}

export function renameTask(tx: Transaction, id: string, title: string, user: string) {
  tx.map<string>(TITLES).put(id, title);
  tx.map<string>(RENAMERS).put(id, user);
}

export function removeTask(tx: Transaction, id: string) {
  tx.list(ORDER).remove(id);
  removeFields(tx, id);
  tx.delete(noteOf(id));
}

export function removeFields(tx: Transaction, id: string) {
  for (const field of [TITLES, RENAMERS, DONE]) tx.map(field).remove(id);
}
