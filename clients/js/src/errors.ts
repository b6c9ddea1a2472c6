/** "refused": the request did not and will not happen. "unknown": it may have happened. */
export type Outcome = "refused" | "unknown";

/** A failed request. */
export class GravenError extends Error {
  override name = "GravenError";

  constructor(
    readonly code: string,
    message: string,
    readonly outcome: Outcome = "refused",
    readonly details: Record<string, unknown> = {},
  ) {
    super(message);
  }

  /** Whether the same request may succeed later, or at another node. */
  get isTemporary(): boolean {
    return ["unavailable", "timeout", "damaged"].includes(this.code);
  }
}

/** @internal Throws if `text` is not the JSON of an error. */
export function parseError(text: string): GravenError {
  const { code, message, outcome, details } = (JSON.parse(text) as { error: GravenError }).error;
  if (typeof code !== "string") throw new TypeError("the error has no code");
  return new GravenError(code, message, outcome, details);
}

/** @internal */
export function hasCode(error: unknown, code: string): error is GravenError {
  return error instanceof GravenError && error.code === code;
}

/** @internal */
export function malformed(outcome: Outcome = "refused"): GravenError {
  return new GravenError("internal", "the response is not that of a graven node", outcome);
}
