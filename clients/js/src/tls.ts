/** A `fetch` for Node.js that trusts one certificate authority. The built-in one has no option. */

import { GravenError } from "./errors.js";
import type { Fetch } from "./requests.js";

// The parts of Node.js that are used here. Imports would keep the package out of browsers.
interface Incoming {
  statusCode: number;
  headers: Record<string, string>;
  resume(): void;
}
interface Outgoing {
  on(event: "error", listener: (error: Error) => void): Outgoing;
  end(body: unknown): void;
}
interface Modules {
  fs: { readFileSync(path: string): Uint8Array };
  stream: { Readable: { toWeb(stream: Incoming): ReadableStream } };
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
  const [https, { Readable }] = [process.getBuiltinModule("https"), process.getBuiltinModule("stream")];
  const isPath = typeof ca === "string" && !ca.includes("-----BEGIN");
  const agent = new https.Agent({ ca: isPath ? process.getBuiltinModule("fs").readFileSync(ca) : ca, keepAlive: true });
  return (url, init) => {
    if (!url.startsWith("https:")) return fetch(url, init);
    const { method, headers, body, signal } = init;
    return new Promise((resolve, reject) => {
      const onResponse = (incoming: Incoming) => {
        const status = incoming.statusCode;
        const isEmpty = [204, 205, 304].includes(status);
        if (isEmpty) incoming.resume();
        resolve(new Response(isEmpty ? null : Readable.toWeb(incoming), { status, headers: incoming.headers }));
      };
      https.request(url, { method, headers, signal, agent }, onResponse).on("error", reject).end(body);
    });
  };
}
