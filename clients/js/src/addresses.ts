import { GravenError } from "./errors.js";

/** The address of a node. */
export interface Address {
  /** Has no credentials, so errors may show it, and no slash at its end. */
  url: string;
  /** The headers of each request to this node. */
  headers: Record<string, string>;
}

/** A user or password in `text` replaces the authorization in `headers`. */
export function parseAddress(text: string, headers: Record<string, string>): Address {
  if (!/^https?:\/\/[^/?#][^?#]*$/.test(text) || !URL.canParse(text)) {
    const shown = String(text).replace(/^(\w+:\/\/)?.*@/, "$1");
    throw new GravenError("usage", `"${shown}" is not the address of a node, such as http://localhost:5472`);
  }

  const { origin, pathname, username, password } = new URL(text);
  const url = origin + pathname.replace(/\/+$/, "");
  if (!username && !password) return { url, headers };

  // `btoa` takes one character for each byte.
  const toByte = (escape: string) => String.fromCharCode(parseInt(escape.slice(1), 16));
  const login = `${username}:${password}`.replace(/%[\da-f]{2}/gi, toByte);
  return { url, headers: { ...headers, authorization: `Basic ${btoa(login)}` } };
}
