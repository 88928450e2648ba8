// Shared notes in CodeMirror, with the other users' cursors. `libraries/` bundles the packages that it imports.

import { EditorView, keymap, placeholder } from "@codemirror/view";
import { createAwareness } from "flexlog-cache/awareness";
import { yCollab, yUndoManagerKeymap } from "y-codemirror.next";

/** @import { Cache } from "flexlog-cache" */

/**
 * @typedef {object} Notes
 * @property {string} name The text's name.
 * @property {string} user
 * @property {HTMLElement} parent
 * @property {(users: string[]) => void} onUsers Called with the other users who have the notes open.
 * @property {(error: unknown) => void} onError
 */

/** Dark enough for the white names on them. */
const COLORS = ["#4150d8", "#0a6e4c", "#b9232d", "#8a5200", "#8b31b5", "#0b6a8f"];

/** @param {string} user */
function colorOf(user) {
  const sum = new TextEncoder().encode(user).reduce((total, byte) => total + byte, 0);
  return COLORS[sum % COLORS.length];
}

/**
 * @param {Cache} cache
 * @param {Notes} notes
 */
export async function showEditor(cache, notes) {
  const doc = await cache.text(notes.name, { create: true });
  const text = doc.getText();
  const awareness = createAwareness(cache, notes.name, doc);
  awareness.on("change", () => {
    const users = [...awareness.getStates().keys()].flatMap((clientID) => awareness.who(clientID) ?? []);
    notes.onUsers([...new Set(users)].toSorted());
  });
  awareness.setLocalStateField("user", { name: notes.user, color: colorOf(notes.user) });

  const extensions = [
    keymap.of(yUndoManagerKeymap),
    placeholder("Write together"),
    EditorView.lineWrapping,
    EditorView.contentAttributes.of({ "aria-label": "Notes" }),
    yCollab(text, awareness),
  ];
  const editor = new EditorView({ doc: text.toJSON(), extensions, parent: notes.parent });
  // The cache destroys a document whose edits are refused.
  doc.on("destroy", () => {
    editor.destroy();
    if (!cache.status.closed) showEditor(cache, notes).catch(notes.onError);
  });
}
