/**
 * Requests with the HTTP client of Node.js. Its `fetch` takes several times the processor time, and
 * has no option for a certificate authority.
 */

import { GravenError } from "./errors.js";
import type { Exchange, Head, Send } from "./exchanges.js";

/** A response is paused at this many unread bytes. */
const UNREAD_BYTES_MAX = 256 << 10;
/** An idle connection is closed after this time, as by the global agents. */
const IDLE_MS = 5000;

// The parts of Node.js that are used here. Imports would keep the package out of browsers.
interface Socket {
  connecting: boolean;
  once(event: "connect" | "secureConnect", listener: () => void): this;
  on(event: "error", listener: () => void): this;
  off(event: "error", listener: () => void): this;
}
interface Incoming {
  statusCode: number;
  complete: boolean;
  headers: Record<string, string | undefined>;
  on(event: "data", listener: (chunk: Uint8Array) => void): this;
  on(event: "end", listener: () => void): this;
  on(event: "error", listener: (error: Error) => void): this;
  pause(): void;
  resume(): void;
}
interface Outgoing {
  on(event: "response", listener: (response: Incoming) => void): this;
  on(event: "socket", listener: (socket: Socket) => void): this;
  on(event: "error", listener: (error: Error) => void): this;
  on(event: "finish", listener: () => void): this;
  end(body?: string): void;
  destroy(): void;
}
interface Http {
  Agent: new (options: object) => object;
  request(options: object): Outgoing;
}
interface Modules {
  fs: { readFileSync(path: string): Uint8Array };
  http: Http;
  https: Http;
  tls: { createSecureContext(options: object): object };
}
type LoadModule = <Name extends keyof Modules>(name: Name) => Modules[Name];

/** `ca` is a certificate in PEM, or the path of one. Returns nothing outside of Node.js. */
export function sendWithNode(ca: string | Uint8Array | undefined): Send | undefined {
  const load = (globalThis as { process?: { getBuiltinModule?: LoadModule } }).process?.getBuiltinModule;
  if (!load) {
    if (ca === undefined) return;
    throw new GravenError("usage", "`ca` needs Node.js 20.16; a browser must trust the cluster's authority itself");
  }

  // Without `ca`, the global agents apply, and with them the program's settings for proxies.
  let trusting: object | undefined;
  if (ca !== undefined) {
    // The authority may be an intermediate. All connections share the context, which is costly.
    const trust = { ca: certificateOf(ca, load), allowPartialTrustChain: true };
    const secureContext = load("tls").createSecureContext(trust);
    trusting = new (load("https").Agent)({ secureContext, keepAlive: true, timeout: IDLE_MS });
  }

  return (text, { method, headers, body, onConnected }) => {
    const { protocol, hostname, port, pathname, search } = new URL(text);
    const isSecure = protocol === "https:";
    const host = hostname.replace(/^\[|\]$/g, "");
    const options = { host, port, path: pathname + search, method, headers, agent: isSecure ? trusting : undefined };

    const outgoing = load(isSecure ? "https" : "http").request(options);
    outgoing.on("socket", (socket) => {
      if (socket.connecting) socket.once(isSecure ? "secureConnect" : "connect", onConnected);
      else onConnected();
    });
    // The socket of a proxy's agent may emit neither event.
    outgoing.on("finish", onConnected);
    return new NodeExchange(outgoing, body);
  };
}

function certificateOf(ca: string | Uint8Array, load: LoadModule): string | Uint8Array {
  if (typeof ca !== "string" || ca.includes("-----BEGIN")) return ca;
  try {
    return load("fs").readFileSync(ca);
  } catch (cause) {
    throw new GravenError("usage", `cannot load the authority: ${String(cause)}`);
  }
}

class NodeExchange implements Exchange {
  readonly head: Promise<Head>;
  readonly #outgoing: Outgoing;
  #incoming?: Incoming;
  readonly #unread: Uint8Array[] = [];
  #unreadBytes = 0;
  #hasEnded = false;
  #error?: Error;
  #wake = ignore;

  constructor(outgoing: Outgoing, body: string | undefined) {
    this.#outgoing = outgoing;
    this.head = new Promise((resolve, reject) => {
      outgoing.on("response", (incoming) => resolve(this.#onResponse(incoming)));
      outgoing.on("error", (error) => {
        reject(error);
        // A refusal that has arrived whole counts, even if the write of the request fails.
        if (!this.#incoming?.complete) this.#onError(error);
      });
    });

    // After an early refusal, the write of the body can fail while the socket has no listener.
    outgoing.on("socket", (socket) => socket.off("error", ignore).on("error", ignore)).end(body);
  }

  async read(): Promise<Uint8Array | undefined> {
    for (;;) {
      const chunk = this.#unread.shift();
      if (chunk) {
        this.#unreadBytes -= chunk.length;
        return chunk;
      }
      if (this.#hasEnded) return;
      if (this.#error) throw this.#error;

      this.#incoming?.resume();
      await new Promise<void>((wake) => (this.#wake = wake));
    }
  }

  abort(): void {
    if (!this.#hasEnded) this.#outgoing.destroy();
  }

  #onResponse(incoming: Incoming): Head {
    this.#incoming = incoming;
    incoming.on("data", (chunk) => {
      this.#unread.push(chunk);
      this.#unreadBytes += chunk.length;
      if (this.#unreadBytes >= UNREAD_BYTES_MAX) incoming.pause();
      this.#wake();
    });
    incoming.on("end", () => {
      this.#hasEnded = true;
      this.#wake();
    });
    incoming.on("error", (error) => this.#onError(error));

    const { statusCode: status, headers } = incoming;
    return { status, headers: { get: (name) => headers[name] ?? null, has: (name) => headers[name] !== undefined } };
  }

  #onError(error: Error): void {
    this.#error ??= error;
    this.#wake();
  }
}

/** An error without a listener would end the process. The request or its body reports it too. */
function ignore(): void {}
