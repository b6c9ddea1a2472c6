// Replaces scripts/addPartitions.sh of kafkajs's tests, which needs Docker.
const { Kafka } = require('./source')

const admin = new Kafka({ brokers: process.env.BROKERS.split(',') }).admin()
const topicPartitions = [{ topic: process.env.TOPIC, count: Number(process.env.PARTITIONS) }]
admin
  .connect()
  .then(() => admin.createPartitions({ topicPartitions }))
  .finally(() => admin.disconnect())
