// CodeMirror on a text of the cache, as a page would have it.

import { EditorView, keymap } from "@codemirror/view";
import { yCollab, yUndoManagerKeymap } from "y-codemirror.next";

self.edit = async (name) => {
  const doc = await cache.text(name);
  const text = doc.getText();
  const extensions = [keymap.of(yUndoManagerKeymap), yCollab(text, null)];
  const editor = new EditorView({ doc: text.toJSON(), extensions, parent: document.body });
  doc.on("destroy", () => {
    editor.destroy();
    if (!cache.status.closed) void edit(name);
  });
};
