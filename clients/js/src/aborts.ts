/** Waits that an `AbortSignal` ends. */

export interface Abortable {
  /** Ends the call with the signal's reason. An aborted write may still be stored, once. */
  signal?: AbortSignal;
}

/** A caller that stops waits at most this long for its clean-up: enough to leave a silent node. */
export const CLEANUP_MS = 5000;

// Calls share one listener, because Node.js warns of a signal with more than ten.
const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/** Calls `listener` when the signal aborts. Returns the function that unsubscribes. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (!signal) return () => undefined;

  const subscribed = listeners.get(signal) ?? new Set();
  if (!listeners.has(signal)) {
    listeners.set(signal, subscribed);
    signal.addEventListener("abort", () => subscribed.forEach((notify) => notify()), { once: true });
  }
  subscribed.add(listener);
  return () => void subscribed.delete(listener);
}

/** Waits for `work`, or throws the signal's reason. The work goes on. */
export async function abortable<T>(work: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (!signal) return work;

  let unsubscribe: (() => void) | undefined;
  const aborted = new Promise<void>((resolve) => {
    unsubscribe = onAbort(signal, resolve);
    if (signal.aborted) resolve();
  });
  try {
    await Promise.race([work, aborted]);
    signal.throwIfAborted();
    return await work;
  } finally {
    unsubscribe?.();
  }
}

export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  try {
    await abortable(new Promise((resume) => (timer = setTimeout(resume, ms))), signal);
  } finally {
    clearTimeout(timer);
  }
}

/** The result of `work`; nothing if it takes longer than `ms`. */
export async function within<T>(ms: number, work: Promise<T>): Promise<T | void> {
  const timer = new AbortController();
  try {
    return await Promise.race([work, sleep(ms, timer.signal)]);
  } finally {
    timer.abort();
  }
}

/** Lets the event loop run timers and I/O. Prefers a message, because hidden tabs delay timers. */
export async function yieldToEventLoop(): Promise<void> {
  if (typeof MessageChannel === "undefined") return sleep(0);

  const { port1, port2 } = new MessageChannel();
  await new Promise((resume) => {
    port1.onmessage = resume;
    port2.postMessage(null);
  });
  port1.close();
}
