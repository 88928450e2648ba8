// Shows the notes that another user deleted while this one was writing in them.

import { Collaboration } from "@tiptap/extension-collaboration";
import { EditorContent, useEditor } from "@tiptap/react";
import { StarterKit } from "@tiptap/starter-kit";
import type { Cache } from "flexlog-cache";
import { useSyncExternalStore } from "react";
import * as Y from "yjs";

let drafts: Y.Doc[] = [];
const listeners = new Set<() => void>();

function subscribe(listener: () => void) {
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

function setDrafts(next: Y.Doc[]) {
  drafts = next;
  for (const listener of listeners) listener();
}

/** Call it directly after `open`: the event may come before the first render. */
export function collectLostNotes(cache: Cache) {
  cache.addEventListener("lost", ({ detail }) => {
    const draft = new Y.Doc();
    for (const update of detail.updates) Y.applyUpdate(draft, update);
    setDrafts([...drafts, draft]);
  });
}

export function LostNotes() {
  return useSyncExternalStore(subscribe, () => drafts).map((draft) => <LostNote key={draft.guid} draft={draft} />);
}

function LostNote({ draft }: { draft: Y.Doc }) {
  const extensions = [StarterKit.configure({ undoRedo: false }), Collaboration.configure({ document: draft })];
  const editor = useEditor({ extensions, editable: false });
  return (
    <div role="alert">
      <p>Someone deleted what you were writing in. Copy what you still need:</p>
      <EditorContent editor={editor} />
      <p><button onClick={() => setDrafts(drafts.filter((other) => other !== draft))}>Dismiss</button></p>
    </div>
  );
}
