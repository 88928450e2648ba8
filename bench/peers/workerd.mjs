// The counters of `bench edge` for workerd, at /DOMAIN/FUNCTION/COUNTER/MILLISECONDS. Each counter is a Durable Object.

/** @typedef {{ fetch(request: Request): Promise<Response> }} Service */
/** @typedef {{ get(key: string): Promise<number | undefined>, put(key: string, value: number): Promise<void> }} Values */
/** @typedef {{ storage: Values, blockConcurrencyWhile<T>(work: () => Promise<T>): Promise<T> }} State */

/** @param {Request} request */
function parse(request) {
  const [, , name, counter, milliseconds] = new URL(request.url).pathname.split("/");
  return { name, counter, milliseconds: Number(milliseconds) };
}

export class Counter {
  /** @param {State} state */
  constructor(state) {
    this.state = state;
  }

  /** @param {Request} request */
  async fetch(request) {
    const { name, milliseconds } = parse(request);
    const run = async () => {
      const count = (await this.state.storage.get("count")) ?? 0;
      if (milliseconds > 0) await new Promise((resolve) => setTimeout(resolve, milliseconds));
      if (name === "read") return count;
      await this.state.storage.put("count", count + 1);
      return count + 1;
    };
    // A timer would let other calls in between the read and the write.
    return Response.json(await (milliseconds > 0 ? this.state.blockConcurrencyWhile(run) : run()));
  }
}

export const edge = {
  /**
   * @param {Request} request
   * @param {{ PRIMARY: Service }} env
   */
  fetch: (request, env) => env.PRIMARY.fetch(request),
};

export default {
  /**
   * @param {Request} request
   * @param {{ COUNTERS: { getByName(name: string): Service } }} env
   */
  fetch: (request, env) => env.COUNTERS.getByName(parse(request).counter).fetch(request),
};
