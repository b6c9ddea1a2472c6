/** Waits for the end of an outage that lasts longer than a request's timeout. */

import { sleep } from "./aborts.js";
import { GravenError } from "./errors.js";

/** The pause between two timeouts of an outage, or two refusals of a full disk. */
const OUTAGE_PAUSE_MS = 250;

export function isOutage(error: unknown): boolean {
  return error instanceof GravenError && ["unavailable", "timeout", "disk_full"].includes(error.code);
}

/**
 * Repeats `action` without a limit. Only the signal, or an error that is no outage, ends it.
 * `beforeRetry` is called after each pause.
 */
export async function outlastOutages<T>(
  action: () => Promise<T>,
  signal: AbortSignal | undefined,
  beforeRetry?: () => void,
): Promise<T> {
  for (;;) {
    try {
      return await action();
    } catch (error) {
      if (!isOutage(error)) throw error;
    }
    await sleep(OUTAGE_PAUSE_MS, signal);
    beforeRetry?.();
  }
}
