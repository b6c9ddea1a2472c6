/** Notices that compaction has removed a tombstone before a read has reached it. */

import { GravenError } from "./errors.js";
import type { ResponseHeaders } from "./exchanges.js";
import type { Nodes, Query } from "./requests.js";

const MISSED = "compaction has removed an unread tombstone, so a deletion may be missing; read again from the start";

export class TombstoneCheck {
  /** Whether the caller may hold keys from before the read's position. */
  #hasKeys: boolean;
  #version?: number;

  constructor(
    private readonly nodes: Nodes,
    private readonly query: Query,
    private readonly isStrict = false,
  ) {
    this.#hasKeys = Boolean(query.after) || !["start", "0"].includes(String(query.from ?? "start"));
    // Only the node can check a start that has an offset for each partition.
    if (isStrict && query.offsets !== undefined) query.strict = "true";
  }

  onRecord(): void {
    this.#hasKeys = true;
  }

  /** A node cuts a response that has missed a tombstone. The headers of the next one tell why. */
  onResponse(headers: ResponseHeaders): void {
    delete this.query.strict;
    const earlier = this.#version;
    this.#version = Number(headers.get("graven-tombstones-version") ?? earlier ?? 0);
    const end = headers.get("graven-tombstones-end");
    if (end === null || !this.#hasKeys) return;

    const isError = earlier === undefined ? this.isStrict : this.#version > earlier;
    if (isError) throw new GravenError("conflict", MISSED, "refused", { tombstones_end: Number(end) });
    if (earlier === undefined) this.nodes.warn(MISSED);
  }
}
