"""Replaces the fixtures of aiokafka's tests, which start Kafka in a container."""

import asyncio
import os
from collections.abc import Iterator

import pytest


@pytest.fixture(scope="class")
def setup_test_class_serverless(request: pytest.FixtureRequest) -> Iterator[None]:
    request.cls.loop = asyncio.new_event_loop()
    asyncio.set_event_loop(request.cls.loop)
    yield
    request.cls.loop.close()


@pytest.fixture(scope="class")
def setup_test_class(request: pytest.FixtureRequest, setup_test_class_serverless: None) -> None:
    host, port = os.environ["BROKERS"].split(":")
    request.cls.hosts = [f"{host}:{port}"]
    request.cls.kafka_host = host
    request.cls.kafka_port = int(port)
    request.cls.kafka_version = os.environ["KAFKA_VERSION"]
