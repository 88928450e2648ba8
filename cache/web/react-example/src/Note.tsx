// A task's note in Tiptap, with the cursors of other users.

import { Collaboration } from "@tiptap/extension-collaboration";
import { CollaborationCaret } from "@tiptap/extension-collaboration-caret";
import { UniqueID } from "@tiptap/extension-unique-id";
import { EditorContent, useEditor } from "@tiptap/react";
import { StarterKit } from "@tiptap/starter-kit";
import { type LiveText, useText } from "flexlog-cache/react";

export function Note({ name, user }: { name: string; user: string }) {
  const { value: text, error } = useText(name);
  if (error) return <p role="alert">{error.message}</p>;
  // The cache replaces the document after a refusal or a deletion, and the key then replaces the editor.
  return text && <Editor key={text.doc.guid} text={text} user={user} />;
}

function Editor({ text: { doc, provider }, user }: { text: LiveText; user: string }) {
  const editor = useEditor({
    extensions: [
      // Collaboration has its own undo, which skips the edits of others.
      StarterKit.configure({ undoRedo: false }),
      Collaboration.configure({ document: doc, provider }),
      CollaborationCaret.configure({ provider, user: { name: user, color: "#4150d8" } }),
      UniqueID.configure({ types: ["heading", "paragraph"] }),
    ],
  });
  return <EditorContent editor={editor} />;
}
