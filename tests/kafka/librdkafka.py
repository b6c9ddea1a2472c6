"""Runs the tests of librdkafka that librdkafka.txt lists as passing, each in a process of its own."""

import os
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import brokers
import fetch
from harness import PATIENCE_S, Failed, Test, equal, free_ports

# Most tests wait for timeouts of their own, so several fit on one core.
JOBS = 8


def write_settings(test: Test) -> dict[str, str]:
    """Writes the files that the tests expect, and returns their environment."""
    (test.home / "test.conf").write_text(
        f"bootstrap.servers={test.bootstrap}\ntest.topic.random=true\ntest.timeout.multiplier=3\n"
    )
    script = test.home / "bin/kafka-topics.sh"
    script.parent.mkdir()
    script.write_text(f'#!/bin/sh\nexec {shlex.join(fetch.java(test.work))} org.apache.kafka.tools.TopicCommand "$@"\n')
    script.chmod(0o755)
    libraries = fetch.librdkafka_suite(test.work).parent
    return {
        "PATH": os.environ["PATH"],
        "LD_LIBRARY_PATH": f"{libraries}/src:{libraries}/src-cpp",
        "KAFKA_PATH": str(test.home),
        "BROKERS": test.bootstrap,
        "TEST_KAFKA_VERSION": "3.9.0",
    }


def passes(test: Test, runner: Path, environment: dict[str, str], name: str) -> bool:
    """Runs `NUMBER` or `NUMBER:SUBTEST`, without the tests that need no broker."""
    number, _, subtest = name.partition(":")
    selection = {"TESTS": number, "SUBTESTS": subtest} if subtest else {"TESTS": number}
    process = test.spawn(name, [runner, "-L"], may_exit=True, cwd=test.home, env=environment | selection)
    try:
        summary = process.finish(patience_s=2 * PATIENCE_S)
    except Failed:
        process.kill()
        return False
    has_run = not subtest or ": PASS (" in process.log.read_text(errors="replace")
    return has_run and any(re.search(rf" {number}_.*PASSED", line) for line in summary)


def check_suite(test: Test) -> None:
    test.bootstrap = test.bootstrap or brokers.start_graven(test, free_ports(4))
    names = re.findall(r"^(\d\S+) +passes", Path(__file__).with_suffix(".txt").read_text(), re.MULTILINE)
    runner, environment = fetch.librdkafka_suite(test.work) / "test-runner", write_settings(test)
    with ThreadPoolExecutor(JOBS) as pool:
        results = list(pool.map(lambda name: passes(test, runner, environment, name), names))
    equal(
        [name for name, has_passed in zip(names, results, strict=True) if not has_passed], [], "tests that did not pass"
    )
    test.notes.append(f"{len(names)} tests")
