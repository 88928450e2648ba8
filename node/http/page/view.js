// The lifecycle of a view: polling, and reporting failures.

import { Problem } from "./api.js";
import { h, notice, update } from "./dom.js";

/** @type {Record<string, { title: string, step?: string }>} a step where the API's is meant for programs */
const WORDS = {
  unreachable: { title: "The node does not answer." },
  denied: { title: "You have no right to see this." },
  no_such_color: { title: "Not found.", step: "It shows here once an append creates it." },
};

export class View {
  /** Shows the current failure. */
  alert = h("div", { role: "alert", class: "stack" });
  /** The content, greyed out while the node is unreachable. */
  body = h("div", { class: "stack" });
  /** @type {Map<unknown, Problem>} by the task that met it */
  #problems = new Map();
  #onProblem;

  /**
   * @param {AbortSignal} signal ends it
   * @param {URLSearchParams} params from the address
   * @param {(problem: Problem) => void} onProblem
   */
  constructor(signal, params, onProblem) {
    this.signal = signal;
    this.params = params;
    this.#onProblem = onProblem;
  }

  /**
   * Runs `task`, and again `seconds` after each end, until it returns "done" or `signal` ends it. It rests while the tab is
   * hidden: a browser has only six connections to a host for all of its tabs.
   * @param {number} seconds
   * @param {(signal: AbortSignal) => Promise<"done" | void>} task
   */
  async repeat(seconds, task, signal = this.signal) {
    while (!signal.aborted) {
      const round = new AbortController();
      const limited = AbortSignal.any([signal, round.signal]);
      document.addEventListener("visibilitychange", () => round.abort(), { signal: limited });
      try {
        const outcome = document.hidden ? undefined : await task(limited);
        this.report(task, null);
        if (outcome === "done") return round.abort();
      } catch (error) {
        if (!limited.aborted && !(error instanceof Problem)) throw error;
        if (!limited.aborted && error instanceof Problem) this.report(task, error);
      }
      await pause(seconds, limited);
      round.abort();
    }
    this.report(task, null);
  }

  /** @param {unknown} task @param {Problem | null} problem what it has met, or null once it works */
  report(task, problem) {
    if (problem) this.#problems.set(task, problem);
    else this.#problems.delete(task);
    const [first] = this.#problems.values();
    const detail = first?.message.replace(/^./, (letter) => letter.toUpperCase()).replace(/[^.]$/, "$&.");
    const { title = "This cannot be shown now.", step = first?.nextStep } = WORDS[first?.code ?? ""] ?? {};
    update(this.alert, first && notice("bad", title, `${detail} ${step}`));
    this.body.classList.toggle("stale", first?.code === "unreachable");
    this.body.hidden = first?.code === "denied" || first?.code === "no_such_color";
    if (problem) this.#onProblem(problem);
  }

  /** Saves the view's state in the URL, for a reload or a link. @param {Record<string, string | null>} changes */
  remember(changes) {
    for (const [name, value] of Object.entries(changes)) {
      if (value) this.params.set(name, value);
      else this.params.delete(name);
    }
    history.replaceState(null, "", `${location.hash.split("?")[0]}?${this.params}`.replace(/\?$/, ""));
  }

  /** Returns a function whose signal is aborted by its next call, for tasks that replace one another. */
  turns() {
    let turn = new AbortController();
    return () => {
      turn.abort();
      turn = new AbortController();
      return AbortSignal.any([this.signal, turn.signal]);
    };
  }
}

/** @param {number} seconds @param {AbortSignal} signal ends it early */
function pause(seconds, signal) {
  return new Promise((resolve) => {
    setTimeout(resolve, signal.aborted ? 0 : seconds * 1000);
    signal.addEventListener("abort", resolve);
  });
}
