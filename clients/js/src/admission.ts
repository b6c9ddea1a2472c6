/**
 * Paces attempts, so that a burst of calls reuses connections instead of opening one for each.
 * Handshakes have no limit of their own, because a request that can reuse a connection would wait
 * behind them.
 */

import { abortable, within } from "./aborts.js";

/** A node runs this many requests for one caller. */
export const IN_FLIGHT_MAX = 64;
/** A timer with a longer delay fires at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** The place of one attempt. */
export interface Ticket {
  /** Gives up the place, admitted or not. This may be repeated. */
  release(): void;
}

export class AdmissionQueue {
  readonly #inFlight = new Set<Ticket>();
  /** In the order of arrival, each with the function that wakes it. */
  readonly #waiting = new Map<Ticket, () => void>();

  newTicket(): Ticket {
    const ticket: Ticket = { release: () => this.#release(ticket) };
    return ticket;
  }

  /** Admits the ticket if there is room. */
  tryAdmit(ticket: Ticket): boolean {
    if (this.#inFlight.size >= IN_FLIGHT_MAX) return false;

    this.#inFlight.add(ticket);
    return true;
  }

  /** Waits for room after `tryAdmit` has failed. Returns whether the ticket was admitted. */
  async wait(ticket: Ticket, timeoutMs: number, signal?: AbortSignal): Promise<boolean> {
    const admission = new Promise<void>((wake) => this.#waiting.set(ticket, wake));
    await within(Math.min(timeoutMs, TIMER_MAX_MS), abortable(admission, signal));
    return this.#inFlight.has(ticket);
  }

  #release(ticket: Ticket): void {
    // Waking a ticket that has timed out unsubscribes it from its signal.
    this.#waiting.get(ticket)?.();
    this.#waiting.delete(ticket);
    this.#inFlight.delete(ticket);
    this.#admitWaiting();
  }

  #admitWaiting(): void {
    for (const [ticket, wake] of this.#waiting) {
      if (!this.tryAdmit(ticket)) break;
      this.#waiting.delete(ticket);
      wake();
    }
  }
}
