// Compresses large saves. A plain save starts with its format number, which is never 0; a deflated one starts with 0.

const MIN_BYTES = 32 << 10;
const DEFLATED = 0;

/**
 * @param {Uint8Array} bytes
 * @param {CompressionStream | DecompressionStream} stream
 * @param {number[]} prefix
 */
async function transform(bytes, stream, prefix) {
  const writer = stream.writable.getWriter();
  const reader = stream.readable.getReader();
  // The reader fails with the same error.
  Promise.all([writer.write(/** @type {Uint8Array<ArrayBuffer>} */ (bytes)), writer.close()]).catch(() => {});
  const chunks = [Uint8Array.from(prefix)];
  for (let read = await reader.read(); !read.done; read = await reader.read()) chunks.push(read.value);
  const result = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let offset = 0;
  for (const chunk of chunks) {
    result.set(chunk, offset);
    offset += chunk.length;
  }
  return result;
}

/** @param {Uint8Array} save */
export const isLarge = (save) => save.length >= MIN_BYTES;

/** @param {Uint8Array} save */
export const pack = (save) => transform(save, new CompressionStream("deflate"), [DEFLATED]);

/**
 * A stored value that is not a save becomes an empty one, which the core refuses as damaged.
 *
 * @param {unknown[]} stored
 */
export function unpack(stored) {
  return Promise.all(
    stored.map((save) => {
      if (!(save instanceof Uint8Array)) return new Uint8Array();
      if (save[0] !== DEFLATED) return save;
      return transform(save.subarray(1), new DecompressionStream("deflate"), []).catch(() => new Uint8Array());
    }),
  );
}
