/**
 * Notices that compaction has removed a tombstone before a read has reached it.
 *
 * A node cannot tell a reconnection from a read that resumes, and would refuse both for tombstones
 * that were removed long ago. So requests have `strict=false`, and the client judges by the headers
 * of each response.
 */

import { GravenError, hasCode } from "./errors.js";
import type { ResponseHeaders } from "./exchanges.js";
import type { Query } from "./requests.js";

const MISSED = "compaction has removed an unread tombstone, so a deletion may be missing; read again from the start";

export class TombstoneCheck {
  /** Whether the caller may hold keys from before the read's position. */
  #hasKeys: boolean;
  #version?: number;
  #skipped?: GravenError;
  readonly #maySkip: boolean;

  constructor(
    private readonly query: Query,
    isStrict = false,
  ) {
    const start = String(query.from ?? "start");
    const resumes = (/^\d+$/.test(start) || isStrict) && !["start", "0"].includes(start);
    this.#hasKeys = Boolean(query.after) || resumes || /[1-9]/.test(String(query.offsets ?? ""));
    this.#maySkip = Boolean(query.skip_trimmed) && !isStrict;
    // Only the node can check a start that has an offset for each partition.
    if (!("watch" in query)) query.strict = String(query.offsets !== undefined);
  }

  /** Whether the read goes on although the node has refused its start with `error`. */
  skips(error: unknown): boolean {
    if (!this.#maySkip || this.query.strict !== "true") return false;
    if (!hasCode(error, "conflict") || !("tombstones_end" in error.details)) return false;

    this.query.strict = "false";
    this.#skipped = error;
    return true;
  }

  onRecord(): void {
    this.#hasKeys = true;
  }

  /** Throws if the read has missed a tombstone, or returns that error if the read skips it. */
  onResponse(headers: ResponseHeaders): GravenError | undefined {
    const earlier = this.#version;
    this.#version = Number(headers.get("graven-tombstones-version") ?? earlier ?? 0);
    if (earlier === undefined && this.query.offsets !== undefined) {
      this.query.strict = "false";
      return this.#skipped;
    }

    const end = headers.get("graven-tombstones-end");
    if (end === null || !this.#hasKeys || (earlier !== undefined && this.#version <= earlier)) return undefined;

    const missed = new GravenError("conflict", MISSED, "refused", { tombstones_end: Number(end) });
    if (!this.#maySkip) throw missed;
    return missed;
  }
}
