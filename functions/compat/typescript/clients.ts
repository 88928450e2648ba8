// Effects that use fetch and axios.

import axios, { isAxiosError } from "axios";
import { type Attempt, Failure, RetryAfter } from "flexlog-functions";
import { z } from "zod";

import { SERVICE, headers, pause, program } from "./support.js";

const Receipt = z.object({ receipt: z.string() });

async function post(attempt: Attempt, path: string): Promise<string> {
  const response = await fetch(SERVICE + path, { method: "POST", headers: headers(attempt), signal: attempt.signal });
  if (response.status === 429) {
    throw new RetryAfter("too many requests", { seconds: Number(response.headers.get("retry-after")) });
  }
  if (response.status >= 500) throw new Error(`the service answered ${response.status}`);
  if (!response.ok) throw new Failure(`refused with ${response.status}`);
  return Receipt.parse(await response.json()).receipt;
}

program(
  "fetch_errors_are_retried",
  { result: ["ok charge", "ok mail"], effects: { charge: 3, mail: 2 } },
  async (ctx) => {
    const charged = await ctx.run("charge", (attempt) => post(attempt, "/charge?fail=2"), { first: 10 });
    await pause(ctx);
    return [charged, await ctx.run("mail", (attempt) => post(attempt, "/mail?fail=1&status=429"))];
  },
);

program("fetch_refusal_is_final", { failure: "refused with 402", effects: { charge: 1 } }, async (ctx) => {
  await pause(ctx);
  return ctx.run("charge", (attempt) => post(attempt, "/charge?fail=1&status=402"));
});

program("fetch_is_interrupted", { result: "ok charge", effects: { charge: 1 } }, async (ctx) => {
  return ctx.run("charge", (attempt) => post(attempt, "/charge?pause=1"));
});

program("fetch_response_is_ignored", { result: "notified", effects: { webhook: 1 } }, async (ctx) => {
  await ctx.run("webhook", (attempt) => fetch(`${SERVICE}/webhook`, { method: "POST", headers: headers(attempt) }));
  await pause(ctx);
  return "notified";
});

const Page = z.object({ orders: z.array(z.string()), next: z.string().nullable() });

program("fetch_pagination", { result: ["o1", "o2", "o3"], effects: { "orders/1": 1, "orders/2": 1 } }, async (ctx) => {
  const orders = [];
  for (let path: string | null = "/orders/1"; path !== null;) {
    const url: URL = new URL(path, SERVICE);
    const body = await ctx.run("page", (attempt) => fetch(url, { headers: headers(attempt) }).then((r) => r.json()));
    const page = Page.parse(body);
    orders.push(...page.orders);
    path = page.next;
  }
  await pause(ctx);
  return orders;
});

const api = axios.create({ baseURL: SERVICE });
api.interceptors.request.use((config) => {
  config.headers.set("x-sent", new Date().toISOString());
  return config;
});

const User = z.object({ userName: z.string(), joined: z.coerce.date() });

program(
  "axios_data_is_parsed",
  { input: ["ann", "bob"], result: { ann: 2020, bob: 2024 }, effects: { "users/ann": 1, "users/bob": 1 } },
  async (ctx, names: string[]) => {
    const requests = names.map((name) => {
      return ctx.run("user", async (attempt) => {
        return (await api.get<unknown>(`/users/${name}`, { headers: headers(attempt) })).data;
      });
    });
    const users = User.array().parse(await Promise.all(requests));
    await pause(ctx);
    return Object.fromEntries(users.map((user) => [user.userName, user.joined.getUTCFullYear()]));
  },
);

program("axios_response_is_destructured", { result: [200, "ok charge"], effects: { charge: 1 } }, async (ctx) => {
  const { status, data } = await ctx.run("charge", (attempt) => {
    return api.post<{ receipt: string }>("/charge", { amount: 5 }, { headers: headers(attempt) });
  });
  await pause(ctx);
  return [status, data.receipt];
});

async function get(attempt: Attempt, path: string, params: object): Promise<string | null> {
  try {
    const config = { params, headers: headers(attempt), signal: attempt.signal };
    return (await api.get<{ receipt: string }>(path, config)).data.receipt;
  } catch (error) {
    if (isAxiosError(error) && error.response?.status === 404) return null;
    throw error;
  }
}

program(
  "axios_falls_back",
  { result: [null, "ok backup"], effects: { cache: 1, primary: 2, backup: 1 } },
  async (ctx) => {
    const cached = await ctx.run("cache", (attempt) => get(attempt, "/cache", { fail: 1, status: 404 }));
    try {
      return await ctx.run("primary", (attempt) => get(attempt, "/primary", { fail: 9 }), { attempts: 2, first: 10 });
    } catch (error) {
      if (!(error instanceof Failure)) throw error;
      await pause(ctx);
      return [cached, await ctx.run("backup", (attempt) => get(attempt, "/backup", {}))];
    }
  },
);
