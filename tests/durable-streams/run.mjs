// Runs the public conformance suite of the Durable Streams protocol, and a test with its client
// library, against three nodes behind a round-robin proxy.
//
//     node run.mjs GRAVEN DIR [--kill]
//
// GRAVEN is the path of the program. DIR keeps the npm packages. With --kill, a node is killed
// and restarted every ten seconds. Tests of the suite that do not retry can then fail: appends
// without producer headers, and long polls, which last 20 seconds.
import { spawn, spawnSync } from "node:child_process"
import { copyFileSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync } from "node:fs"
import http from "node:http"
import { tmpdir } from "node:os"
import { dirname, join, resolve } from "node:path"
import { fileURLToPath } from "node:url"

const here = dirname(fileURLToPath(import.meta.url))
const [graven, dir, ...options] = process.argv.slice(2).map((argument, at) => (at < 2 ? resolve(argument) : argument))
const kills = options.includes("--kill")

mkdirSync(dir, { recursive: true })
for (const file of ["package.json", "conformance.test.mjs", "client.test.mjs"]) copyFileSync(join(here, file), join(dir, file))
if (!existsSync(join(dir, "node_modules", "vitest"))) {
    const installed = spawnSync("npm", ["install", "--no-audit", "--no-fund", "--no-package-lock"], { cwd: dir, encoding: "utf8", timeout: 180_000 })
    if (installed.status !== 0) {
        console.log(`SKIPPED: npm cannot install the suite: ${installed.error ?? installed.stderr.trim().split("\n")[0]}`)
        process.exit(process.env.GRAVEN_NO_SKIP === "1" ? 1 : 0)
    }
}

const pause = ms => new Promise(resolve => setTimeout(resolve, ms))
const home = mkdtempSync(join(tmpdir(), "graven-streams-"))

// Node.js itself resets signal dispositions and the signal mask for its children.
for (const name of ["GRAVEN_CLIENT", "GRAVEN_STDERR_FILE", "NOTIFY_SOCKET", "JOURNAL_STREAM"]) delete process.env[name]

const children = []
function start(...parameters) {
    children.push(spawn(...parameters))
    return children.at(-1)
}

// Bounds every wait below. Many times the duration of a run on a slow machine.
const DEADLINE_MINUTES = 20
setTimeout(() => {
    console.error(`FAILED: no end within ${DEADLINE_MINUTES} minutes; the cluster's files are in ${home}`)
    // npx passes SIGTERM on to the suite. The nodes of `graven dev` end with it.
    for (const child of children) child.kill(child.spawnfile === graven ? "SIGKILL" : "SIGTERM")
    process.exit(1)
}, DEADLINE_MINUTES * 60_000)

// Tries random ports until the cluster starts. Checking for free ports first would be a race.
// The range is that of "Ports" in ../README.md.
async function startCluster() {
    for (let attempt = 0; attempt < 10; attempt++) {
        const base = 30_000 + 100 * Math.floor(Math.random() * 25)
        const cluster = join(home, `c${attempt}`)
        const dev = start(graven, ["dev", "--dir", cluster, "--base-port", String(base)], { stdio: ["ignore", "pipe", "inherit"] })
        const ready = await new Promise(resolve => {
            dev.stdout.on("data", text => resolve(String(text).includes("ready")))
            dev.on("exit", () => resolve(false))
        })
        if (ready) return { dev, base, cluster }
    }
    throw new Error("no cluster starts")
}

const { dev, base, cluster } = await startCluster()
const nodes = [0, 1, 2].map(at => ({ name: `n${at + 1}`, port: base + 10 * at + 2, own: undefined }))

// Like other proxies, retries at the next node only if the failed attempt had no effect.
let dealt = 0
const proxy = http.createServer((request, response) => {
    const chunks = []
    request.on("data", chunk => chunks.push(chunk))
    request.on("end", () => {
        const body = Buffer.concat(chunks)
        const attempt = left => {
            const { port } = nodes[dealt++ % nodes.length]
            const { method, url, headers } = request
            const passed = http.request({ port, method, path: url, headers: { ...headers, host: `localhost:${port}` }, agent: false }, answer => {
                response.writeHead(answer.statusCode, answer.headers)
                answer.pipe(response)
                answer.on("error", () => response.destroy())
            })
            response.on("close", () => passed.destroy())
            passed.on("error", error => {
                if (response.headersSent) return response.destroy()
                const isRepeatable = error.code === "ECONNREFUSED" || method === "GET" || method === "HEAD"
                if (isRepeatable && left > 0) return attempt(left - 1)
                response.writeHead(503, { "retry-after": "1" }).end()
            })
            passed.end(body)
        }
        attempt(nodes.length - 1)
    })
})
// Closing an idle connection would race with its next request when the suite is slow.
proxy.keepAliveTimeout = 0
await new Promise(resolve => proxy.listen(0, "127.0.0.1", resolve))

let isDone = false
async function killNodes() {
    for (let at = 0; !isDone; at++) {
        for (let waited = 0; waited < 100 && !isDone; waited++) await pause(100)
        if (isDone) break
        const node = nodes[at % nodes.length]
        const pid = node.own?.pid ?? Number(readFileSync(join(cluster, node.name, "graven.pid"), "utf8"))
        process.kill(pid, "SIGKILL")
        await pause(1000)
        node.own = start(graven, ["start", "--config", join(cluster, node.name, "graven.toml")], { stdio: "ignore" })
    }
}
const killed = kills ? killNodes() : undefined

const address = `http://localhost:${proxy.address().port}`
const environment = { ...process.env, NO_COLOR: "1", STREAMS_URL: address, STREAMS_PAUSE: kills ? "300" : "0" }
const suite = start("npx", ["vitest", "run", "--testTimeout=30000", "--reporter=minimal"], { cwd: dir, env: environment, stdio: ["ignore", "inherit", "inherit"] })
const status = await new Promise(resolve => suite.on("exit", resolve))
isDone = true
await killed
nodes.forEach(node => node.own?.kill("SIGKILL"))
// `kill` returns false if the process has ended already.
if (dev.kill("SIGTERM")) await new Promise(resolve => dev.on("exit", resolve))
proxy.closeAllConnections()
proxy.close()
rmSync(home, { recursive: true, force: true })
process.exit(status ?? 1)
