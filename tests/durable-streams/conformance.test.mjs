import { runConformanceTests } from "@durable-streams/server-conformance-tests"
import { afterEach, describe } from "vitest"

// The suite's tests of expiry sleep for 1.5 s of a time to live of 2 s, so two slow requests can
// let a stream expire. Such a failure says nothing about graven, and only then is a test repeated.
const SLOW_REQUEST_MS = 200
const LONGEST_EXPIRY_TEST_MS = 5000
const EXPIRING_STREAM = /\/v1\/stream\/(ttl|expires-at)-/

let lastSlowRequest = -Infinity
const untimedFetch = fetch
globalThis.fetch = async (url, options) => {
    const start = performance.now()
    const response = await untimedFetch(url, options)
    const end = performance.now()
    if (EXPIRING_STREAM.test(url) && end - start > SLOW_REQUEST_MS) lastSlowRequest = end
    return response
}

// Vitest drops a condition that is a function, so the message of the error carries the cause.
afterEach(({ task }) => {
    const error = task.result.errors?.at(-1)
    const wasSlow = performance.now() - lastSlowRequest < LONGEST_EXPIRY_TEST_MS
    if (wasSlow && error?.message.startsWith("expected 404 to be")) error.message += " after a slow request"
})

describe("conformance", { retry: { count: 5, condition: /after a slow request/ } }, () => {
    runConformanceTests({ baseUrl: process.env.STREAMS_URL })
})
