"""Measures transactions of ten records on one or more Kafka clusters, in turns.

    python3 benches/kafka_transactions.py BOOTSTRAP [BOOTSTRAP ...]

Needs the package confluent-kafka, and listeners without TLS.
"""

import statistics
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from confluent_kafka import Producer

RECORD = b"x" * 256
SECONDS = 3
# The first rounds warm up a JVM, and do not count.
WARM_ROUNDS, ROUNDS = 3, 5


def transact(producer: Producer, topic: str) -> None:
    producer.begin_transaction()
    for _ in range(10):
        producer.produce(topic, RECORD, partition=0)
    producer.commit_transaction()


def connect(bootstrap: str, topic: str) -> Producer:
    # Kafka refuses a transaction until it has finished the previous one, so a long backoff would cost it more.
    settings = {"bootstrap.servers": bootstrap, "transactional.id": uuid.uuid4().hex, "retry.backoff.ms": "1"}
    producer = Producer(settings | {"linger.ms": "1", "socket.nagle.disable": "true", "log_level": "3"})
    producer.init_transactions()
    transact(producer, topic)
    return producer


def rate_of(topic: str, producer: Producer) -> float:
    began, count = time.monotonic(), 0
    while time.monotonic() < began + SECONDS:
        transact(producer, topic)
        count += 1
    return count / (time.monotonic() - began)


def main() -> None:
    topic = f"transactions-{uuid.uuid4().hex}"
    for count in (1, 16):
        with ThreadPoolExecutor(count) as pool:
            clusters = {it: list(pool.map(partial(connect, it), [topic] * count)) for it in sys.argv[1:]}
            rates: dict[str, list[float]] = {bootstrap: [] for bootstrap in clusters}
            for _ in range(WARM_ROUNDS + ROUNDS):
                for bootstrap, producers in clusters.items():
                    rates[bootstrap].append(sum(pool.map(partial(rate_of, topic), producers)))
        for bootstrap, all_rates in rates.items():
            counted = [round(rate) for rate in all_rates[WARM_ROUNDS:]]
            print(f"{bootstrap}, {count} producers: {statistics.median(counted)} transactions/s, of {counted}")


if __name__ == "__main__":
    main()
