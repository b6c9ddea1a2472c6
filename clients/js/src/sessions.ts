/**
 * Stores each write once, in an append session or under an idempotency key.
 *
 * The cluster recognises a retry by its sequence number alone. So a session carries one request at
 * a time, and returns to the pool only if no attempt with its next number can still arrive.
 */

import { GravenError, hasCode } from "./errors.js";
import { type Answer, Attempts, type Nodes, randomId, type Request } from "./requests.js";

/** A larger body may not fit into the one log entry that a session's request is. */
export const SESSION_BYTES_MAX = 1 << 20;
/** The cluster remembers an idempotency key for five minutes. A later retry could store twice. */
const RETRY_KEY_MAX_MS = 240_000;
/** A write tries this many sessions. A new one expires only if thousands are opened meanwhile. */
const SESSIONS_PER_WRITE = 3;

export interface Stored {
  answer: Answer;
  /** Whether an attempt before the answered one may have stored the write. */
  mayBeRepeated: boolean;
}

interface Session {
  session: string;
  sequence: number;
}

export class Sessions {
  #idle: Session[] = [];

  constructor(private readonly nodes: Nodes) {}

  /** Sends a write in a session. Returns nothing, without having stored it, if it needs a key. */
  async send(request: Request, deadline: number): Promise<Stored | undefined> {
    if ((request.body?.length ?? 0) > SESSION_BYTES_MAX) return;

    for (let tried = 0; tried < SESSIONS_PER_WRITE; tried++) {
      const session = this.#idle.pop() ?? (await this.#open(request, deadline));
      // V8 is slow to add fields to the result of a spread.
      const query = Object.assign({}, request.query, session);
      const numbered = Object.assign({}, request, { query, timeoutMs: timeLeft(deadline) });
      const attempts = new Attempts(this.nodes, numbered);
      try {
        const answer = await this.nodes.send(numbered, attempts);
        this.#idle.push({ ...session, sequence: session.sequence + 1 });
        return { answer, mayBeRepeated: attempts.mayHaveHappened };
      } catch (error) {
        if (attempts.mayHaveHappened) throw error;
        if (!hasCode(error, "session_expired")) {
          this.#idle.push(session);
          throw error;
        }
        // The other sessions have been idle for longer.
        this.#idle = [];
      }
    }
  }

  async sendWithKey(request: Request, deadline: number, key = randomId()): Promise<Stored> {
    const headers = { ...request.headers, "idempotency-key": key };
    const timeoutMs = Math.min(timeLeft(deadline), RETRY_KEY_MAX_MS);
    return { answer: await this.nodes.send({ ...request, headers, timeoutMs }), mayBeRepeated: true };
  }

  async #open({ isWanted }: Request, deadline: number): Promise<Session> {
    const request = { method: "POST", path: "/v1/append-sessions", timeoutMs: timeLeft(deadline), isWanted };
    return { session: (await this.nodes.send(request)).json<Session>(["session"]).session, sequence: 1 };
  }
}

function timeLeft(deadline: number): number {
  const left = deadline - performance.now();
  if (left <= 0) throw tooLate();
  return left;
}

export function tooLate(): GravenError {
  return new GravenError("timeout", "the time was over before the write could be sent");
}
