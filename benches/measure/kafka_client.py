"""Loads a broker without TLS through confluent-kafka.

kafka_client.py events BROKER TOPIC PARTITIONS RECORDS     appends JSON events of 1 KiB with zstd
kafka_client.py transactions BROKER PRODUCERS SECONDS      prints the transactions a second
"""

import random
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from confluent_kafka import Producer  # type: ignore[import-not-found]
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[import-not-found]

EVENT_BYTES = 1024
# A prime, so that a partition gets an event again only after 10 MB, beyond any compressed block.
DISTINCT_EVENTS = 9973
KINDS = ["viewed", "added_to_cart", "removed_from_cart", "paid", "shipped"]
PATIENCE_S = 120


def event(draw: random.Random) -> bytes:
    """JSON that compresses about as well as an application's."""
    text = f'{{"id":"{draw.getrandbits(64):016x}","customer":{draw.randrange(100_000)},"steps":['
    while len(text) < EVENT_BYTES:
        text += f'{{"kind":"{draw.choice(KINDS)}","product":"sku-{draw.randrange(5000):05}",'
        text += f'"quantity":{draw.randint(1, 4)},"currency":"EUR","price":{draw.randrange(200)}.99}},'
    return text[:EVENT_BYTES].encode()


def create(broker: str, topic: str, partitions: int) -> None:
    admin = AdminClient({"bootstrap.servers": broker})
    if topic not in admin.list_topics(timeout=PATIENCE_S).topics:
        admin.create_topics([NewTopic(topic, partitions)])[topic].result(PATIENCE_S)


def events(broker: str, topic: str, partitions: int, records: int) -> None:
    create(broker, topic, partitions)
    draw = random.Random(0)
    values = [event(draw) for _ in range(min(records, DISTINCT_EVENTS))]
    errors: list[Any] = []
    settings = {"bootstrap.servers": broker, "enable.idempotence": True, "compression.type": "zstd", "linger.ms": 100}
    producer = Producer(settings | {"delivery.report.only.error": True, "on_delivery": lambda it, _: errors.append(it)})
    for number in range(records):
        while number % 1000 == 0 and len(producer) > 50_000:
            producer.poll(0.01)
        producer.produce(topic, values[number % len(values)], time.time_ns().to_bytes(8, "big"), number % partitions)
    if producer.flush(PATIENCE_S) or errors:
        sys.exit(f"not all events are stored: {errors[:1]}")


def transact(producer: Any) -> None:
    producer.begin_transaction()
    for _ in range(10):
        producer.produce("transactions", b"x" * 256, partition=0)
    producer.commit_transaction(PATIENCE_S)


def transactions(broker: str, producers: int, seconds: int) -> None:
    def connect(_: int) -> Any:
        # Kafka refuses a transaction until it has finished the previous one, so a long backoff would cost it more.
        settings = {"bootstrap.servers": broker, "transactional.id": uuid.uuid4().hex, "retry.backoff.ms": "1"}
        producer = Producer(settings | {"linger.ms": "1", "socket.nagle.disable": "true", "log_level": "3"})
        producer.init_transactions(PATIENCE_S)
        transact(producer)
        return producer

    def rate_of(producer: Any) -> float:
        began, count = time.monotonic(), 0
        while time.monotonic() < began + seconds:
            transact(producer)
            count += 1
        return count / (time.monotonic() - began)

    create(broker, "transactions", 1)
    with ThreadPoolExecutor(producers) as pool:
        print(sum(pool.map(rate_of, list(pool.map(connect, range(producers))))))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["events", address, name, *numbers]:
            events(address, name, *map(int, numbers))
        case ["transactions", address, *numbers]:
            transactions(address, *map(int, numbers))
        case _:
            sys.exit(__doc__)
