// Creates a topic with @platformatic/kafka, sets its retention, writes COUNT records, and prints them as a member of
// a group: roundtrip.mjs BOOTSTRAP TOPIC COUNT.
import { Admin, Consumer, Producer, stringDeserializers, stringSerializers } from "@platformatic/kafka"

const [bootstrap, topic, count] = process.argv.slice(2)
const common = { clientId: "test", bootstrapBrokers: bootstrap.split(",") }

const admin = new Admin(common)
await admin.createTopics({ topics: [topic], partitions: 3, replicas: 3 })
const configs = [{ name: "retention.ms", value: "86400000" }]
await admin.alterConfigs({ resources: [{ resourceType: 2, resourceName: topic, configs }] })
await admin.close()

const producer = new Producer({ ...common, serializers: stringSerializers, idempotent: true })
const message = (_, n) => ({ topic, key: `k${n}`, value: `v${n}`, headers: { h: `h${n}` } })
await producer.send({ messages: Array.from({ length: Number(count) }, message) })
await producer.close()

const consumer = new Consumer({ ...common, groupId: topic, deserializers: stringDeserializers })
const stream = await consumer.consume({ topics: [topic], mode: "earliest", autocommit: false })
let left = Number(count)
for await (const record of stream) {
    console.log(record.key, record.value, record.headers.get("h"))
    await record.commit()
    if (--left === 0) break
}
await consumer.close(true)
