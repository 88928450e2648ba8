// The list. Its inputs are bound directly to the cache, without any state of their own.

import type { Transaction } from "flexlog-cache";
import { useCache, useList, useMap, useMapValue } from "flexlog-cache/react";
import { useState } from "react";
import { addTask, DONE, noteOf, ORDER, removeFields, removeTask, RENAMERS, renameTask, TITLES } from "./model";
import { Note } from "./Note";

type Write = (change: (tx: Transaction) => unknown) => void;

export function Tasks({ user }: { user: string }) {
  const cache = useCache();
  const { value: items, loading, error } = useList(ORDER);
  const [failure, setFailure] = useState<Error>();
  if (loading) return <p>Loading</p>;
  if (error) return <p role="alert">{error.message}</p>;
  const write: Write = (change) => void cache?.transact(change).then(() => setFailure(undefined), setFailure);
  return (
    <>
      {failure && <p role="alert">{failure.message}</p>}
      <LostTitles ids={new Set(items.map(({ id }) => id))} user={user} write={write} />
      <ul className="tasks">
        {items.map(({ id }, index) => (
          <Task key={id} id={id} index={index} isLast={index === items.length - 1} user={user} write={write} />
        ))}
      </ul>
      <form className="row" action={(form) => write((tx) => addTask(tx, String(form.get("title"))))}>
        <input type="text" name="title" aria-label="New task" placeholder="New task" required />
        <button>Add</button>
      </form>
    </>
  );
}

/** A put wins over a concurrent removal, so a title that was typed while its task was deleted is still in the map. */
function LostTitles({ ids, user, write }: { ids: Set<string>; user: string; write: Write }) {
  const renamers = useMap<string>(RENAMERS).value ?? [];
  const lost = [...renamers].filter(([id, renamer]) => renamer === user && !ids.has(id));
  return lost.map(([id]) => <LostTitle key={id} id={id} write={write} />);
}

function LostTitle({ id, write }: { id: string; write: Write }) {
  const { value: title } = useMapValue<string>(TITLES, id);
  return (
    <div role="alert">
      <p>Someone deleted the task that you were renaming. Copy what you still need:</p>
      <p>{title}</p>
      <p><button onClick={() => write((tx) => removeFields(tx, id))}>Dismiss</button></p>
    </div>
  );
}

interface TaskProps {
  id: string;
  index: number;
  isLast: boolean;
  user: string;
  write: Write;
}

function Task({ id, index, isLast, user, write }: TaskProps) {
  const title = useMapValue<string>(TITLES, id).value ?? "";
  const isDone = useMapValue<boolean>(DONE, id).value ?? false;
  const [isOpen, setOpen] = useState(false);
  const toggleDone = () => write((tx) => tx.map(DONE).put(id, !isDone));
  const rename = (next: string) => write((tx) => renameTask(tx, id, next, user));
  const moveTo = (place: number) => write((tx) => tx.list(ORDER).move(id, place));
  return (
    <li>
      <div className="row">
        <input type="checkbox" aria-label="Done" checked={isDone} onChange={toggleDone} />
        <input type="text" aria-label="Title" value={title} onChange={(event) => rename(event.target.value)} />
        <button aria-label="Move up" disabled={index === 0} onClick={() => moveTo(index - 1)}>↑</button>
        <button aria-label="Move down" disabled={isLast} onClick={() => moveTo(index + 1)}>↓</button>
        <button aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>Note</button>
        <button aria-label="Delete" onClick={() => write((tx) => removeTask(tx, id))}>×</button>
      </div>
      {isOpen && <Note name={noteOf(id)} user={user} />}
    </li>
  );
}
