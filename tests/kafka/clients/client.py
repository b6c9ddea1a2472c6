"""The adapters of the three Python clients: client.py LIBRARY BOOTSTRAP MODE TOPIC ARGUMENT."""

import asyncio
import os
import sys
import threading

library, bootstrap, mode, topic, argument = sys.argv[1:]
codec = None if argument == "none" else argument
stop = threading.Event()


def records():
    return (line.split() for line in sys.stdin.buffer)


def show(partition, offset, value):
    print(partition, offset, value.decode(), flush=True)


def confluent():
    from confluent_kafka import Consumer, Producer, TopicPartition

    if mode == "produce":
        errors = []
        producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "compression.type": argument})
        for key, value in records():
            producer.produce(topic, value, key, on_delivery=lambda error, _: error and errors.append(error))
            producer.poll(0)
        producer.flush()
        sys.exit(str(errors[0]) if errors else 0)
    if mode == "copy":
        return confluent_copy()
    # librdkafka demands a group also for an assignment.
    group = argument if mode == "group" else f"{topic}-unused"
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": group, "auto.offset.reset": "earliest"})
    if mode == "group":
        consumer.subscribe([topic])
    else:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in range(int(argument))])
    while not stop.is_set():
        message = consumer.poll(0.1)
        if message is not None and message.error():
            print(message.error(), file=sys.stderr)
        elif message is not None:
            show(message.partition(), message.offset(), message.value())
    consumer.close()


def confluent_copy() -> None:
    from confluent_kafka import Consumer, Producer

    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": topic})
    producer.init_transactions()
    settings = {"auto.offset.reset": "earliest", "enable.auto.commit": False, "session.timeout.ms": 6000}
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": topic, **settings})
    consumer.subscribe([topic])
    while not stop.is_set():
        if not (messages := [message for message in consumer.consume(50, 0.1) if not message.error()]):
            continue
        producer.begin_transaction()
        producer.produce(argument, b"aborted")
        producer.flush()
        producer.abort_transaction()
        producer.begin_transaction()
        for message in messages:
            producer.produce(argument, message.value())
        positions = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
        producer.commit_transaction()


def kafka_python():
    from kafka import KafkaConsumer, KafkaProducer, TopicPartition

    if mode == "produce":
        producer = KafkaProducer(bootstrap_servers=bootstrap, compression_type=codec)
        for future in [producer.send(topic, value, key) for key, value in records()]:
            future.get()
        return producer.close()
    group = argument if mode == "group" else None
    consumer = KafkaConsumer(bootstrap_servers=bootstrap, group_id=group, auto_offset_reset="earliest")
    if group:
        consumer.subscribe([topic])
    else:
        consumer.assign([TopicPartition(topic, partition) for partition in range(int(argument))])
    while not stop.is_set():
        for messages in consumer.poll(500).values():
            for message in messages:
                show(message.partition, message.offset, message.value)
    consumer.close()


async def aiokafka():
    from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

    if mode == "produce":
        lines = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        async with AIOKafkaProducer(
            bootstrap_servers=bootstrap, compression_type=codec, enable_idempotence=True
        ) as producer:
            await asyncio.gather(*[await producer.send(topic, *reversed(line.split())) async for line in lines])
        return
    group = argument if mode == "group" else None
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, group_id=group, auto_offset_reset="earliest") as consumer:
        if group:
            consumer.subscribe([topic])
        else:
            consumer.assign([TopicPartition(topic, partition) for partition in range(int(argument))])
        while not stop.is_set():
            for messages in (await consumer.getmany(timeout_ms=100)).values():
                for message in messages:
                    show(message.partition, message.offset, message.value)
        # If its coordinator dies while it closes, aiokafka repeats its last commit forever.
        asyncio.get_running_loop().call_later(15, lambda: (sys.stdout.flush(), os._exit(0)))


if mode != "produce":
    threading.Thread(target=lambda: (sys.stdin.read(), stop.set()), daemon=True).start()
{"confluent-kafka": confluent, "kafka-python": kafka_python, "aiokafka": lambda: asyncio.run(aiokafka())}[library]()
