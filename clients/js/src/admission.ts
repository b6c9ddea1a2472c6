/**
 * Paces attempts, so that a burst of calls reuses connections instead of opening one for each. It
 * limits the requests in flight, and those of them that have no connection yet.
 */

import { abortable, within } from "./aborts.js";

/** A node runs this many requests for one caller. */
const IN_FLIGHT_MAX = 64;
/** A burst begins with this many handshakes at once. On a busy host, many would all time out. */
const CONNECTING_MIN = 4;
/** Each handshake within half of an attempt's time allows one more. A slower one resets that. */
const QUICK_CONNECT_MS = 1500;
/** A timer with a longer delay fires at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** The place of one attempt. Both methods may be repeated. */
export interface Ticket {
  onConnected(isNew: boolean): void;
  /** Gives up the place, admitted or not. */
  release(): void;
}

export class AdmissionQueue {
  readonly #inFlight = new Set<Ticket>();
  /** Each with the time of its admission. */
  readonly #connecting = new Map<Ticket, number>();
  #connectingMax = CONNECTING_MIN;
  /** In the order of arrival, each with the function that wakes it. */
  readonly #waiting = new Map<Ticket, () => void>();

  newTicket(): Ticket {
    const ticket: Ticket = {
      onConnected: (isNew) => this.#onConnected(ticket, isNew),
      release: () => this.#release(ticket),
    };
    return ticket;
  }

  /** Admits the ticket if there is room. */
  tryAdmit(ticket: Ticket): boolean {
    if (this.#inFlight.size >= IN_FLIGHT_MAX || this.#connecting.size >= this.#connectingMax) return false;

    this.#inFlight.add(ticket);
    this.#connecting.set(ticket, performance.now());
    return true;
  }

  /** Waits for room after `tryAdmit` has failed. Returns whether the ticket was admitted. */
  async wait(ticket: Ticket, timeoutMs: number, signal?: AbortSignal): Promise<boolean> {
    const admission = new Promise<void>((wake) => this.#waiting.set(ticket, wake));
    await within(Math.min(timeoutMs, TIMER_MAX_MS), abortable(admission, signal));
    return this.#inFlight.has(ticket);
  }

  #onConnected(ticket: Ticket, isNew: boolean): void {
    const since = this.#connecting.get(ticket);
    if (isNew && since !== undefined) {
      const isQuick = performance.now() - since < QUICK_CONNECT_MS;
      this.#connectingMax = isQuick ? this.#connectingMax + 1 : CONNECTING_MIN;
    }

    this.#connecting.delete(ticket);
    this.#admitWaiting();
  }

  #release(ticket: Ticket): void {
    // Waking a ticket that has timed out unsubscribes it from its signal.
    this.#waiting.get(ticket)?.();
    this.#waiting.delete(ticket);
    this.#inFlight.delete(ticket);

    const hasFailedToConnect = this.#connecting.delete(ticket);
    if (hasFailedToConnect || this.#inFlight.size === 0) this.#connectingMax = CONNECTING_MIN;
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
