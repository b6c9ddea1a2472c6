/** One request and its response, independent of the platform's HTTP client. */

export type Fetch = (url: string, init: RequestInit) => Promise<Response>;

export interface Message {
  method: string;
  headers: Record<string, string>;
  body?: string;
  /** Called when the request has a connection; at once if the platform does not report that. */
  onConnected: () => void;
}

/** The headers of a response. Names are in lower case. */
export type ResponseHeaders = Pick<Headers, "get" | "has">;

export interface Head {
  status: number;
  headers: ResponseHeaders;
}

export interface Exchange {
  head: Promise<Head>;
  /** The next piece of the body; `undefined` at its end. Call it only once the head has arrived. */
  read(): Promise<Uint8Array | undefined>;
  /** Ends the exchange. A pending wait may stay pending. */
  abort(): void;
}

/** Sends a request. Follows no redirect. */
export type Send = (url: string, message: Message) => Exchange;

export function sendWithFetch(fetch: Fetch): Send {
  return (url, { onConnected, ...message }) => {
    const stop = new AbortController();
    let body: ReadableStreamDefaultReader<Uint8Array> | undefined;

    const open = async () => {
      const response = await fetch(url, { ...message, redirect: "manual", signal: stop.signal });
      body = response.body?.getReader();
      return response;
    };
    onConnected();
    return { head: open(), read: async () => (await body?.read())?.value, abort: () => stop.abort() };
  };
}
