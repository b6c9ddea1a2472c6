/** A `fetch` for Node.js that trusts one certificate authority. The built-in one has no option. */

import { GravenError } from "./errors.js";
import type { Fetch } from "./requests.js";

// The parts of Node.js that are used here. Imports would keep the package out of browsers.
interface Emitter {
  on(event: "error", listener: (error: Error) => void): this;
}
interface Socket extends Emitter {
  off(event: "error", listener: () => void): this;
}
interface Incoming extends AsyncIterable<Uint8Array>, Emitter {
  statusCode: number;
  headers: Record<string, string>;
  resume(): void;
}
interface Outgoing extends Emitter {
  once(event: "socket", listener: (socket: Socket) => void): this;
  end(body: unknown): void;
}
interface Modules {
  fs: { readFileSync(path: string): Uint8Array };
  https: {
    Agent: new (options: object) => object;
    request(url: string, options: object, listener: (response: Incoming) => void): Outgoing;
  };
}
interface Globals {
  process?: { getBuiltinModule?<Name extends keyof Modules>(name: Name): Modules[Name] };
}

/** `ca` is a certificate in PEM, or the path of one. */
export function fetchTrusting(ca: string | Uint8Array): Fetch {
  const { process } = globalThis as Globals;
  if (!process?.getBuiltinModule) {
    throw new GravenError("usage", "`ca` needs Node.js 20.16; a browser must trust the cluster's authority itself");
  }

  const https = process.getBuiltinModule("https");
  let certificate = ca;
  if (typeof ca === "string" && !ca.includes("-----BEGIN")) {
    try {
      certificate = process.getBuiltinModule("fs").readFileSync(ca);
    } catch (cause) {
      throw new GravenError("usage", `cannot load the authority: ${String(cause)}`);
    }
  }
  const agent = new https.Agent({ ca: certificate, keepAlive: true });

  return async (url, init) => {
    if (!url.startsWith("https:")) return fetch(url, init);

    const { method, headers, body, signal } = init;
    const incoming = await new Promise<Incoming>((resolve, reject) => {
      const outgoing = https.request(url, { method, headers, signal, agent }, resolve).on("error", reject);
      // After an early refusal, the write of the body can fail while the socket has no listener.
      outgoing.once("socket", (socket) => socket.off("error", ignore).on("error", ignore)).end(body);
    });

    const status = incoming.on("error", ignore).statusCode;
    const isEmpty = [204, 205, 304].includes(status);
    if (isEmpty) incoming.resume();
    return new Response(isEmpty ? null : bodyOf(incoming), { status, headers: incoming.headers });
  };
}

function bodyOf(incoming: Incoming): ReadableStream<Uint8Array> {
  const chunks = incoming[Symbol.asyncIterator]();
  return new ReadableStream({
    async pull(controller) {
      const next = await chunks.next();
      if (next.done) controller.close();
      else controller.enqueue(next.value);
    },
  });
}

/** An error without a listener would end the process. The request or its body reports it too. */
function ignore(): void {}
