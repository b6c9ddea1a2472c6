import { GravenError } from "./errors.js";
import { ATTEMPT_MS, type Nodes, PAUSE_MAX_MS, type Request } from "./requests.js";

/** The longest wait of one request. With the time for its answer, it stays below ten seconds. */
export const WAIT_MS = 5000;
const ENDED = ["conflict", "session_expired", "not_found"];

/** A hold or a session. It is renewed in the background until each `start` has had its `stop`. */
export class Lease {
  hasEnded = false;
  #renewed: number;
  #due: number;
  #users = 0;
  #timer?: ReturnType<typeof setTimeout>;

  /** The lease counts from `asked`, when its request began. */
  constructor(
    private readonly nodes: Nodes,
    private readonly durationMs: number,
    private readonly renewal: Request,
    asked: number,
  ) {
    this.#renewed = asked;
    this.#due = asked + durationMs / 3;
  }

  /** Whether a third of the lease has passed without a renewal. */
  get isDue(): boolean {
    return performance.now() >= this.#due;
  }

  get isLost(): boolean {
    return this.hasEnded || performance.now() > this.#renewed + this.durationMs;
  }

  start(): void {
    if (++this.#users === 1) this.#schedule();
  }

  stop(): void {
    if (--this.#users === 0) clearTimeout(this.#timer);
  }

  async renew(): Promise<void> {
    const sent = performance.now();
    // A node that hangs must leave enough of the lease for the other nodes.
    const attemptMs = Math.min(ATTEMPT_MS, this.durationMs / 4);
    const isWanted = () => !this.hasEnded;
    try {
      await this.nodes.send({ ...this.renewal, attemptMs, timeoutMs: this.durationMs, isWanted, kind: "renewal" });
    } catch (error) {
      this.hasEnded ||= error instanceof GravenError && ENDED.includes(error.code);
      this.#due = performance.now() + Math.min(PAUSE_MAX_MS, this.durationMs / 10);
      throw error;
    }
    this.#renewed = Math.max(this.#renewed, sent);
    this.#due = sent + this.durationMs / 3;
  }

  #schedule(): void {
    clearTimeout(this.#timer);
    if (this.hasEnded || this.#users === 0) return;
    const again = () => this.#schedule();
    const renew = () => void (this.hasEnded || this.renew().then(again, again));
    this.#timer = setTimeout(renew, Math.max(this.#due - performance.now(), 0));
    // In Node.js, a lease alone does not keep the process alive.
    (this.#timer as { unref?: () => void }).unref?.();
  }
}

/** Divides a wait into at least one part. */
export function* waits(totalMs: number): Generator<number> {
  // A request with this wait would never reach its deadline.
  if (Number.isNaN(totalMs)) throw new GravenError("usage", "`wait` is not a number");

  const end = performance.now() + totalMs;
  do yield Math.max(Math.min(end - performance.now(), WAIT_MS), 0);
  while (performance.now() < end);
}
