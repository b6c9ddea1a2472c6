/** Failed connections that no retry cures, because an address or a certificate is wrong. */

import { GravenError } from "./errors.js";

const UNTRUSTED = /CERT|UNABLE_TO_VERIFY_LEAF_SIGNATURE|^INVALID_(CA|PURPOSE)$|PATH_LENGTH_EXCEEDED/;
// OpenSSL's messages. The code is only EPROTO if the failure has ended a write.
const CERTIFICATE_REFUSED = /alert ((bad |unsupported )?certificate|unknown ca|access denied|decrypt error)/;
const NOT_TLS = /wrong version number|packet length too long/;
const NO_AGREEMENT = /alert (protocol version|handshake failure)/;
/** The first bytes of an alert of TLS: its content type and major version (RFC 8446, 5.1). */
const TLS_ALERT = "\x15\x03";

/** An error of Node.js. Browsers report only a message. */
export interface SystemError {
  code?: string;
  message?: string;
  syscall?: string;
  /** The bytes that `node:http` could not parse. */
  rawPacket?: Uint8Array;
  /** The text that `fetch` could not parse. */
  data?: unknown;
}

/** A connection cannot be made with the client's settings. */
export class SetupError extends GravenError {}

/** Whether the error has nothing to do with the content of its request. */
export function failsEveryRequest(error: GravenError): boolean {
  return error instanceof SetupError || error.code === "unauthenticated";
}

/** Gives a failed attempt at `url` a code and advice. Returns nothing if a retry may help. */
export function diagnose(url: string, failure: SystemError): SetupError | undefined {
  const { code = "", message = "", rawPacket, data } = failure;
  if (CERTIFICATE_REFUSED.test(message)) {
    const advice = "the node refuses the client's certificate: check its expiry and its authority";
    return new SetupError("unauthenticated", `${url}: ${message.trim()}; ${advice}`);
  }
  if (UNTRUSTED.test(code)) {
    return new SetupError("unauthenticated", `${url}: ${message || code}; check \`ca\` and the node's address`);
  }

  const unparsed = rawPacket ? String.fromCharCode(...rawPacket.subarray(0, TLS_ALERT.length)) : data;
  if (typeof unparsed === "string" && unparsed.startsWith(TLS_ALERT)) {
    return new SetupError("usage", `${url}: the port expects TLS; begin its address with https://`);
  }
  if (NOT_TLS.test(message)) {
    // Damage to an established connection gives the same message, but fails a read.
    const outcome = failure.syscall === "write" ? "refused" : "unknown";
    return new SetupError("usage", `${url}: the node's port has no TLS: check it, or use http://`, outcome);
  }
  if (NO_AGREEMENT.test(message)) {
    const advice = "the node refuses the client's versions or settings of TLS";
    return new SetupError("usage", `${url}: ${message.trim()}; ${advice}`);
  }
}
