// Seeded histories of Yjs documents, with every kind of content, and a snapshot of a document for comparisons.

import * as Y from "yjs";

export class Random {
  #state;

  /** @param {number} seed */
  constructor(seed) {
    this.#state = Math.imul(seed, 0x9e3779b1);
  }

  /**
   * An integer from 0 to `bound - 1`, by SplitMix32.
   *
   * @param {number} bound
   */
  below(bound) {
    this.#state = (this.#state + 0x9e3779b9) | 0;
    let mixed = Math.imul(this.#state ^ (this.#state >>> 16), 0x21f0aaad);
    mixed = Math.imul(mixed ^ (mixed >>> 15), 0x735a2d97);
    return ((mixed ^ (mixed >>> 15)) >>> 0) % bound;
  }

  /**
   * @template T
   * @param {readonly T[]} choices
   */
  pick(choices) {
    return /** @type {T} */ (choices[this.below(choices.length)]);
  }

  /**
   * @template T
   * @param {number} bound
   * @param {() => T} make
   */
  some(bound, make) {
    return Array.from({ length: 1 + this.below(bound) }, make);
  }

  /**
   * @template T
   * @param {readonly T[]} values
   */
  shuffled(values) {
    const ranked = values.map((value) => ({ value, rank: this.below(2 ** 30) }));
    return ranked.toSorted((a, b) => a.rank - b.rank).map(({ value }) => value);
  }
}

const STRINGS = ["a", "word ", "é€", "😀", "x😀😀y", "\ud83d", "\udc00z", "\0", '\\"\n', "\ufeff", "long ".repeat(30)];
const KEYS = ["z", "a", "m", "10", "2", "", "ключ"];
const NUMBERS = [0, 1, -64, 2 ** 31, -(2 ** 40), 2 ** 53, 0.5, 0.1, 1e19, 1e21, 5e-324, 2.2250738585072014e-308];
const JSON_SCALARS = [null, true, false, "", ...STRINGS, ...NUMBERS];
const OTHER_SCALARS = [undefined, -0, NaN, -Infinity, 0n, 1250n, 2n ** 60n, -(2n ** 63n), new Uint8Array([0, 255])];

/**
 * @param {Random} random
 * @param {readonly unknown[]} scalars
 * @returns {any}
 */
function randomValue(random, scalars, depth = 0) {
  const child = () => randomValue(random, scalars, depth + 1);
  switch (depth < 3 ? random.below(12) : -1) {
    case 0:
    case 1:
      return random.some(3, child);
    case 2:
    case 3:
      return Object.fromEntries(random.some(4, () => [random.pick(KEYS), child()]));
    case 4:
      return Array.from({ length: random.pick([1, 1, 1, 70, 200]) }).reduce((inner) => [inner], {});
    default:
      return random.pick(scalars);
  }
}

/** @param {Random} random */
const json = (random) => randomValue(random, JSON_SCALARS);

/**
 * Returns a random value that an array or a map can hold.
 *
 * @param {Random} random
 * @returns {any}
 */
function element(random) {
  const any = () => randomValue(random, [...JSON_SCALARS, ...OTHER_SCALARS, ...OTHER_SCALARS]);
  const makers = [
    // `Y.Array` takes a bigint or `undefined` only within another value.
    () => [any()],
    () => ({ b: any(), a: any() }),
    () => random.pick(NUMBERS),
    () => new Uint8Array(random.some(5, () => random.below(256))),
    () => new Y.Doc({ guid: `doc${random.below(1000)}`, meta: any(), gc: random.below(2) === 0 }),
    () => new Y.Map(),
    () => new Y.Array(),
    () => new Y.Text(random.pick(STRINGS)),
    () => xmlNode(random),
  ];
  return random.pick(makers)();
}

/**
 * @param {Random} random
 * @returns {any}
 */
function xmlNode(random) {
  const makers = [() => new Y.XmlElement("p"), () => new Y.XmlText("xml"), () => new Y.XmlHook("hook")];
  return random.pick(makers)();
}

/** @param {Y.Doc} doc */
const roots = (doc) => [doc.getText("text"), doc.getArray("array"), doc.getMap("map"), doc.getXmlFragment("xml")];

/**
 * @param {Y.AbstractType<any>} type
 * @returns {unknown[]}
 */
function children(type) {
  if (type instanceof Y.Map) return [...type.values()];
  if (type instanceof Y.Text) return type.toDelta().map((/** @type {{ insert: unknown }} */ part) => part.insert);
  return type instanceof Y.Array || type instanceof Y.XmlFragment ? type.toArray() : [];
}

/**
 * @param {Y.AbstractType<any>} type
 * @returns {Y.AbstractType<any>[]}
 */
function withDescendants(type) {
  return [type, ...children(type).flatMap((child) => (child instanceof Y.AbstractType ? withDescendants(child) : []))];
}

/**
 * @param {Random} random
 * @param {Y.AbstractType<any>} type
 */
function edit(random, type) {
  if (type instanceof Y.Map) {
    const key = random.pick(KEYS.slice(0, 3));
    return random.below(5) === 0 ? type.delete(key) : type.set(key, element(random));
  }
  const sequence = /** @type {Y.Text | Y.Array<unknown> | Y.XmlFragment} */ (type);
  const at = random.below(3) === 0 ? sequence.length : random.below(sequence.length + 1);
  const length = Math.min(1 + random.below(4), sequence.length - at);
  if (random.below(3) === 0) return sequence.delete(at, length);
  if ((sequence instanceof Y.XmlElement || sequence instanceof Y.Text) && random.below(6) === 0) {
    return sequence.setAttribute(random.pick(KEYS), random.pick(STRINGS));
  }
  if (sequence instanceof Y.XmlFragment) return sequence.insert(at, [xmlNode(random)]);
  if (sequence instanceof Y.Array) return sequence.insert(at, random.some(3, () => element(random)));
  const attributes = { [random.pick(KEYS.slice(0, 2))]: json(random) };
  const typeKeys = () => [...random.pick(STRINGS)].forEach((_, index) => sequence.insert(at + index, "k"));
  const actions = [
    typeKeys,
    () => sequence.insert(at, random.pick(STRINGS)),
    () => sequence.insert(at, random.pick(STRINGS), attributes),
    () => sequence.format(at, length, attributes),
    () => sequence.insertEmbed(at, random.pick([{ image: json(random) }, new Y.Map()])),
  ];
  return random.pick(actions)();
}

/**
 * Appends values as early versions of Yjs encoded them.
 *
 * @param {Random} random
 * @param {Y.Doc} doc
 */
function insertLegacyJson(random, doc) {
  const content = new Y.ContentJSON([...random.some(3, () => json(random)), undefined]);
  doc.transact((transaction) => {
    const id = Y.createID(doc.clientID, Y.getState(doc.store, doc.clientID));
    const array = doc.getArray("array");
    // oxlint-disable no-underscore-dangle -- Yjs has no public way to write this content
    const right = array._start;
    new Y.Item(id, null, null, right, right?.id ?? null, array, null, content).integrate(transaction, 0);
    array._searchMarker = [];
    // oxlint-enable no-underscore-dangle
  });
}

/** Editors that work concurrently, and every update that they have made. */
export class Editors {
  /** @type {Uint8Array[]} */
  updates = [];
  #random;
  #editors;

  /** @param {Random} random */
  constructor(random) {
    this.#random = random;
    this.#editors = random.shuffled([0, 127, 2 ** 32 - 1, 2 ** 53 - 1]).map((clientID, index) => {
      const doc = new Y.Doc({ gc: index > 0 });
      doc.clientID = clientID;
      doc.on("update", (update, origin) => {
        if (origin !== this) this.updates.push(update);
      });
      // The last one has no undo manager, which would keep deleted content in its updates.
      return { doc, undo: new Y.UndoManager(index < 3 ? roots(doc) : [doc.getMap("unused")], { captureTimeout: 0 }) };
    });
  }

  get docs() {
    return this.#editors.map(({ doc }) => doc);
  }

  /** @param {number} steps */
  work(steps) {
    const random = this.#random;
    const editAnywhere = (/** @type {Y.Doc} */ doc) => edit(random, random.pick(roots(doc).flatMap(withDescendants)));
    for (let step = 0; step < steps; step += 1) {
      const { doc, undo } = random.pick(this.#editors);
      const other = random.pick(this.#editors).doc;
      const choice = random.below(40);
      if (choice < 6) Y.applyUpdate(doc, Y.encodeStateAsUpdate(other, Y.encodeStateVector(doc)), this);
      else if (choice < 9) undo.undo();
      else if (choice < 10) undo.redo();
      else if (choice < 11) insertLegacyJson(random, doc);
      // These overlap the other updates, and have deleted and garbage-collected structs.
      else if (choice < 12) this.updates.push(Y.encodeStateAsUpdate(doc, Y.encodeStateVector(other)));
      else if (choice < 15) doc.transact(() => random.some(4, () => editAnywhere(doc)));
      else if (choice < 22) edit(random, random.pick(roots(doc)));
      else editAnywhere(doc);
    }
  }

  /**
   * Applies an update to one of the open documents, as a cache does that reconnects.
   *
   * @param {Uint8Array} update
   */
  receive(update) {
    Y.applyUpdate(this.#random.pick(this.docs), update, this);
  }
}

/**
 * A value in a form whose deep equality also covers the order of keys, and the classes of shared types.
 *
 * @param {unknown} it
 * @returns {unknown}
 */
function describe(it) {
  if (it instanceof Y.Doc) return { guid: it.guid, gc: it.gc, meta: describe(it.meta) };
  if (it instanceof Y.AbstractType) {
    // The order of a shared type's keys is that of arrival, which differs between Yjs's own replicas too.
    const entries = it instanceof Y.Map ? [...it.entries()] : Object.entries(attributesOf(it));
    return {
      class: it.constructor.name,
      name: it instanceof Y.XmlElement ? it.nodeName : it instanceof Y.XmlHook && it.hookName,
      entries: describe(entries.toSorted(([a], [b]) => (a < b ? -1 : 1))),
      content: describe(it instanceof Y.Text ? it.toDelta() : it instanceof Y.Map || children(it)),
    };
  }
  if (Array.isArray(it)) return it.map(describe);
  if (it instanceof Uint8Array) return { bytes: [...it] };
  return typeof it === "object" && it !== null ? { object: describe(Object.entries(it)) } : it;
}

/** @param {Y.AbstractType<any>} type */
const attributesOf = (type) => (type instanceof Y.XmlElement || type instanceof Y.Text ? type.getAttributes() : {});

/** @param {Y.Doc} doc */
export const snapshot = (doc) => describe(roots(doc));

/**
 * A new document with these updates, applied in one transaction as the cache does.
 *
 * @param {Uint8Array[]} updates
 */
export function load(updates) {
  const doc = new Y.Doc();
  Y.transact(doc, () => updates.forEach((update) => Y.applyUpdate(doc, update)), null, false);
  return doc;
}
