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
} else if (mode === "copy") {
    const producer = kafka.producer({ transactionalId: topic, idempotent: true, maxInFlightRequests: 1 })
    const abortOne = async () => {
        const transaction = await producer.transaction()
        await transaction.send({ topic: argument, messages: [{ value: "aborted" }] })
        await transaction.abort()
    }
    // The first transaction fences the last instance, which must precede reading the offsets.
    await producer.connect()
    await abortOne()
    const consumer = kafka.consumer({ groupId: topic, sessionTimeout: 6000, heartbeatInterval: 1000 })
    await consumer.connect()
    await consumer.subscribe({ topic, fromBeginning: true })
    const copy = async ({ batch }) => {
        await abortOne()
        const transaction = await producer.transaction()
        const partitions = [{ partition: batch.partition, offset: `${Number(batch.lastOffset()) + 1}` }]
        await transaction.send({ topic: argument, messages: batch.messages.map(({ value }) => ({ value })) })
        await transaction.sendOffsets({ consumerGroupId: topic, topics: [{ topic, partitions }] })
        await transaction.commit()
    }
    const eachBatch = batch => copy(batch).catch(error => { console.error(error); process.exit(1) })
    await consumer.run({ eachBatch, autoCommit: false })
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
