"""Copies a Kafka topic, partition by partition: python3 mirror.py FROM_BROKERS TO_BROKERS TOPIC"""
import sys

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

source, target, topic = sys.argv[1:]
consumer = Consumer({"bootstrap.servers": source, "group.id": "mirror", "auto.offset.reset": "earliest",
                     "enable.auto.commit": False, "enable.partition.eof": True})
admin = AdminClient({"bootstrap.servers": source})
unfinished = set(admin.list_topics(timeout=30).topics[topic].partitions)
admin = AdminClient({"bootstrap.servers": target})
if topic not in admin.list_topics(timeout=30).topics:
    admin.create_topics([NewTopic(topic, len(unfinished))])[topic].result()
producer = Producer({"bootstrap.servers": target, "enable.idempotence": True})

def check(error, _record):
    if error:
        raise KafkaException(error)

consumer.subscribe([topic])
while unfinished:
    copied = {}
    for record in consumer.consume(10_000, timeout=1):
        if record.error() and record.error().code() == KafkaError._PARTITION_EOF:
            unfinished.discard(record.partition())
            continue
        check(record.error(), record)
        producer.produce(topic, record.value(), record.key(), record.partition(), on_delivery=check,
                         timestamp=max(record.timestamp()[1], 0), headers=record.headers() or [])
        copied[record.partition()] = record.offset() + 1
    producer.flush()
    if copied:  # Only now, when the copies are acknowledged.
        consumer.commit(offsets=[TopicPartition(topic, *position) for position in copied.items()], asynchronous=False)
consumer.close()
