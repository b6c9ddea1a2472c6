// The adapter of kafkajs: client.mjs BOOTSTRAP MODE TOPIC ARGUMENT.
import { once } from "node:events"
import { Worker } from "node:worker_threads"
import kafkajs from "kafkajs"

const [bootstrap, mode, topic, argument] = process.argv.slice(2)
// The default logger writes to stdout.
const logCreator = () => entry => console.error(JSON.stringify(entry.log))
const kafka = new kafkajs.Kafka({ brokers: bootstrap.split(","), logCreator })

if (mode === "produce") {
    const producer = kafka.producer({ idempotent: true })
    const compression = kafkajs.CompressionTypes[argument === "gzip" ? "GZIP" : "None"]
    await producer.connect()
    let partial = ""
    for await (const chunk of process.stdin) {
        const lines = (partial + chunk).split("\n")
        partial = lines.pop()
        const messages = lines.map(line => line.split(" ")).map(([key, value]) => ({ key, value }))
        if (messages.length > 0) await producer.send({ topic, compression, messages })
    }
    await producer.disconnect()
} else {
    // kafkajs cannot assign partitions; the only member of a group gets all of them.
    const consumer = kafka.consumer({ groupId: mode === "group" ? argument : `${topic}-alone` })
    const closed = once(process.stdin.resume(), "end")
    await consumer.connect()
    await consumer.subscribe({ topic, fromBeginning: true })
    // After rejoining, a member repeats what it could not commit; a reader by assignment would not.
    const printed = new Set()
    const eachMessage = async ({ partition, message }) => {
        const line = `${partition} ${message.offset} ${message.value}`
        if (mode === "group" || !printed.has(line)) console.log(line)
        printed.add(line)
    }
    await consumer.run({ eachMessage })
    await closed
    // If its coordinator changes while it disconnects, kafkajs may wait forever, or loop without running timers.
    new Worker("setTimeout(() => process.kill(process.pid, 'SIGUSR2'), 15_000)", { eval: true }).unref()
    // A wait that nothing can end empties the event loop, which would be exit status 13.
    process.once("beforeExit", () => process.exit(0))
    await consumer.disconnect()
}
