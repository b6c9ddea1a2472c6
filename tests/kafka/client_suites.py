"""Runs the test suites of kafka-go, Sarama, aiokafka and kafkajs. The files in `suites/` list the expected failures.

The suites use fixed ports and name foreign hosts, so each runs with its brokers in a network namespace of its own.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import brokers
import fetch
import wire
from harness import DEADLINE_S, SEED, STEADY, Process, Skipped, Test, require

HERE = Path(__file__).resolve().parent
PORT = 9092
# Most tests wait for timeouts of their own, so several fit on one core.
JOBS = 4
# Whether each test has passed. Tests that skip themselves are left out.
Results = dict[str, bool]


class Runner:
    """Runs tests of one suite."""

    def __init__(self, test: Test, source: Path, version: str, omitted: list[str]) -> None:
        self.omitted = omitted
        self.version = version
        self.test = test
        self.source = source

    def execute(self, name: str, *command: str | Path, path: str = "") -> Process:
        environment = {"PATH": path, "BROKERS": self.test.bootstrap, "KAFKA_VERSION": self.version}
        environment |= {"KAFKA_SKIP_NETTEST": "1", "KAFKAJS_NO_PARTITIONER_WARNING": "1"}
        process = self.test.spawn(name, command, may_exit=True, cwd=self.source, env=environment)
        process.finish(check=False, patience_s=DEADLINE_S)
        process.log.with_suffix(".out").write_text("\n".join(process.lines))
        return process

    def go(self, files: str, pattern: str, jobs: int) -> Results:
        """Runs each test in a process of its own, because a panic ends the process."""

        def run(name: str) -> Results:
            selection = (f"-test.run=^{name}$", f"-test.skip={'|'.join(self.omitted)}")
            process = self.execute(name, "./suite", "-test.v", "-test.timeout=5m", *selection)
            verdicts = re.findall(r"--- (PASS|FAIL): (\S+)", "\n".join(process.lines))
            if process.child.returncode == 0:
                return {name: True} if ("PASS", name) in verdicts else {}

            failed = [case for verdict, case in verdicts if verdict == "FAIL" and case.count("/") == 1]
            return dict.fromkeys(failed or [name], False)

        text = "".join(file.read_text() for file in sorted(self.source.glob(files)))
        names = re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\)", text, re.MULTILINE)
        return gather(run, [name for name in names if re.search(pattern, name)], jobs)

    def kafka_go(self, pattern: str, jobs: int) -> Results:
        return self.go("*_test.go", pattern, jobs)

    def sarama(self, pattern: str, _jobs: int) -> Results:
        # The tests share their topics.
        return self.go("functional_*_test.go", pattern, 1)

    def aiokafka(self, pattern: str, jobs: int) -> Results:
        pytest = (self.source.parent / "bin/pytest", "-q", "-Wdefault", "--tb=short", "-p", "no:cacheprovider")
        files = [file for file in self.source.glob("tests/test_*.py") if "KafkaIntegrationTestCase" in file.read_text()]
        listing = self.execute("list", *pytest, "--collect-only", *sorted(files))
        require(listing.child.returncode == 0, str(listing))
        ids = [line for line in listing.lines if "::" in line and re.search(pattern, line.partition("::")[2])]

        # The tests of transactions share their transactional ids, so they run in one process.
        serial = [case for case in ids if "transaction" in case]
        others = [case for case in ids if case not in serial]
        parts = [part for part in (serial, *(others[job::jobs] for job in range(jobs))) if part]

        def run(job: int) -> Results:
            report = self.test.home / f"report-{job}.xml"
            report.unlink(missing_ok=True)
            self.execute(f"pytest-{job}", *pytest, f"--junitxml={report}", *parts[job])
            return {
                f"{case.attrib['classname'].rpartition('.')[2]}::{case.attrib['name']}": len(case) == 0
                for case in ElementTree.parse(report).iter("testcase")
                if case.find("skipped") is None
            }

        return gather(run, range(len(parts)), jobs)

    def kafkajs(self, pattern: str, jobs: int) -> Results:
        wire.create(self.test, "test-topic-already-exists", 2)
        report = self.test.home / "report.json"
        report.unlink(missing_ok=True)
        self.execute(
            "jest",
            "../node_modules/.bin/jest",
            "src/(admin|broker|cluster|consumer|producer)/",
            *("--forceExit", "--no-watchman", "--json", "--transform={}", "--reporters=default"),
            f"--cacheDirectory={self.test.home / 'cache'}",
            f"--maxWorkers={jobs}",
            f"--outputFile={report}",
            f"--testNamePattern={pattern}",
            path=os.environ["PATH"],
        )

        results: Results = {}
        for file in json.loads(report.read_text())["testResults"]:
            require(file["assertionResults"], f"{file['name']} did not run: {file['message']:.500}")
            for case in file["assertionResults"]:
                if case["status"] in ("passed", "failed"):
                    results[case["fullName"]] = results.get(case["fullName"], True) and case["status"] == "passed"
        return results


def gather(run: Callable[..., Results], parts: Iterable[object], jobs: int) -> Results:
    with ThreadPoolExecutor(jobs) as pool:
        return {name: has_passed for results in pool.map(run, parts) for name, has_passed in results.items()}


@dataclass
class Suite:
    """A suite, and the cluster that it expects."""

    download: Callable[[Path], Path]
    run: Callable[[Runner, str, int], Results]
    # The version of Kafka by which the suite selects its tests.
    version: str = "3.7.0"
    nodes: int = 1
    partitions: int = 1
    creates_topics: bool = True
    group_delay_ms: int = 0

    def start_brokers(self, test: Test) -> None:
        creates_topics = str(self.creates_topics).lower()
        for_graven = (
            f"kafka.partitions={self.partitions}",
            f"kafka.auto_create_topics={creates_topics}",
            f"kafka.group_initial_delay={self.group_delay_ms}ms",
        )
        for_kafka = (
            f"num.partitions={self.partitions}",
            f"auto.create.topics.enable={creates_topics}",
            f"group.initial.rebalance.delay.ms={self.group_delay_ms}",
        )

        if test.options.kafka:
            test.bootstrap = brokers.start_kafka(test, PORT, *for_kafka, nodes=self.nodes, host="localhost")
        else:
            test.bootstrap = brokers.start_graven(
                test, PORT - 3, *STEADY, *for_graven, nodes=self.nodes, host="localhost"
            )
        wire.ask(test, "all brokers", lambda connection: len(connection.call("Metadata")["brokers"]) == self.nodes)
        wire.coordinator(test, test.prefix)


SUITES = {
    "kafka-go": Suite(fetch.kafka_go_suite, Runner.kafka_go, group_delay_ms=3000),
    "sarama": Suite(fetch.sarama_suite, Runner.sarama, version="4.0.0", nodes=3, creates_topics=False),
    "aiokafka": Suite(fetch.aiokafka_suite, Runner.aiokafka, partitions=2),
    "kafkajs": Suite(fetch.kafkajs_suite, Runner.kafkajs, nodes=3, partitions=2),
}


def run_isolated(test: Test, name: str) -> None:
    """Runs the check again in new namespaces. The end of its process ends all others there."""
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    isolate = ["unshare", *user, "--net", "--pid", "--mount-proc", "--kill-child"]
    isolate += ["sh", "-c", 'ip link set lo up && "$@"', "sh"]
    if not shutil.which("unshare") or test.run("unshare", [*isolate, "true"], check=False).child.returncode != 0:
        raise Skipped("needs `unshare`, `ip` and the right to create namespaces")

    command = [sys.executable, HERE / "run.py", test.options.graven, test.work, f"suite-{name}", "--isolated"]
    command.append(f"--only={test.options.only}")
    if test.options.kafka:
        fetch.java(test.work)
        command.append("--kafka")

    process = test.spawn(name, [*isolate, *command], may_exit=True, env=os.environ | {"GRAVEN_SEED": str(SEED)})
    lines = process.finish(check=False, patience_s=DEADLINE_S)
    require(process.child.returncode == 0 and lines[-1].startswith("ok"), "\n".join(lines[1:]) or str(process))
    test.notes.append(lines[-1].partition(", ")[2])


def check_suite(test: Test, name: str) -> None:
    if test.options.bootstrap:
        raise Skipped("starts its own brokers; use --kafka")
    if not test.options.isolated:
        run_isolated(test, name)
        return

    listed = (HERE / f"suites/{name}.txt").read_text()
    expected = set(re.findall(r"^fails +(.+)", listed, re.MULTILINE))
    omitted = re.findall(r"^omit +(.+)", listed, re.MULTILINE)
    exclusions = "".join(f"(?!.*(?:{pattern}))" for pattern in omitted)

    suite = SUITES[name]
    suite.start_brokers(test)
    runner = Runner(test, suite.download(test.work), suite.version, omitted)
    results = suite.run(runner, f"^{exclusions}.*(?:{test.options.only})", JOBS)
    require(results, "no test has run")
    failed = {case for case, has_passed in results.items() if not has_passed}

    # The suites have short deadlines of their own, so an unexpected failure is repeated alone.
    repeated = sorted({case.partition("/")[0] for case in failed - expected})
    if repeated:
        again = suite.run(runner, f"^(?:{'|'.join(map(re.escape, repeated))})(?:/|$)", 1)
        require(again, f"tests that could not be repeated: {repeated}")
        failed = {case for case in failed if case in expected or again.get(case) is False}
        failed |= {case for case, has_passed in again.items() if not has_passed}

    problems = [f"fails: {case}" for case in sorted(failed - expected)]
    if not test.options.only:
        problems += [f"is listed, but does not fail: {case}" for case in sorted(expected - failed)]
    summary = f"{len(results.keys() - failed)} tests pass, {len(failed)} fail, {len(repeated)} were repeated"
    require(not problems, "\n    ".join([summary, *problems]))
    test.notes.append(summary)
