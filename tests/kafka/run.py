#!/usr/bin/env python3
"""Runs Kafka clients and raw requests against three graven nodes. See README.md."""

import argparse
import contextlib
import shutil
import signal
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.dont_write_bytecode = True

import client_suites
import compaction
import delivery
import exactly_once
import examples
import fetch
import groups
import harness
import keys
import librdkafka
import migration
import programs
import protocol
import records
import rules
import sequences
import software
import transactions
import units
from delivery import ADAPTERS

# Each check with the downloads that it needs.
CHECKS = {
    "protocol": (protocol.check_protocol,),
    "mutations": (protocol.check_mutations,),
    "rules": (rules.check_rules,),
    "eviction": (rules.check_eviction,),
    "sequences": (sequences.check_sequences, fetch.java),
    "pipeline": (delivery.check_pipeline,),
    "units": (units.check_units,),
    "records": (records.check_records,),
    "partitioner": (keys.check_partitioner, fetch.java),
    "backlog": (records.check_backlog,),
    "reset": (records.check_reset,),
    "groups": (groups.check_groups,),
    "transactions": (transactions.check_transactions,),
    "tls": (records.check_tls, fetch.kcat),
    **{client: (partial(delivery.check_client, client=client), adapter) for client, adapter in ADAPTERS.items()},
    **{f"gaps-{name}": (partial(compaction.check_gaps, client=name), adapter) for name, adapter in ADAPTERS.items()},
    **{
        f"cutoff-{client}": (partial(delivery.check_cutoff, client=client), adapter)
        for client, adapter in ADAPTERS.items()
    },
    **{
        f"once-{name}": (partial(exactly_once.check_copy, name=name), download, fetch.kcat)
        for name, download in exactly_once.COPIERS.items()
    },
    "once-streams": (exactly_once.check_streams, fetch.java, fetch.kcat),
    "once-quixstreams": (exactly_once.check_quixstreams, fetch.quixstreams, fetch.kcat),
    "once-flink": (exactly_once.check_flink, fetch.flink, fetch.kcat),
    "once-connect": (exactly_once.check_connect, fetch.java, fetch.kcat),
    "shop": (examples.check_shop, fetch.kcat),
    "mirror": (migration.check_mirror, ADAPTERS["confluent-kafka"]),
    "mirror-kafka": (migration.check_mirror_kafka, ADAPTERS["confluent-kafka"], fetch.java),
    "tools": (programs.check_tools, fetch.java),
    "connect": (programs.check_connect, fetch.java, fetch.kcat),
    "streams": (programs.check_streams, fetch.java, fetch.kcat),
    "suite": (programs.check_suite, fetch.franz_suite),
    "librdkafka": (librdkafka.check_suite, fetch.librdkafka_suite, fetch.java),
    **{
        f"suite-{name}": (partial(client_suites.check_suite, name=name), suite.download)
        for name, suite in client_suites.SUITES.items()
    },
    "admin": (software.check_admin, fetch.java),
    "flink": (software.check_flink, fetch.flink, fetch.kcat),
    "spark": (software.check_spark, fetch.spark),
    "spring": (software.check_spring, fetch.spring),
    "quixstreams": (software.check_quixstreams, fetch.quixstreams, fetch.kcat),
    "registry": (software.check_registry,),
    "kafka-go": (software.check_kafka_go, fetch.kafka_go),
    "platformatic": (software.check_platformatic, fetch.platformatic),
}
QUICK = (
    "kafkajs kafka-python confluent-kafka kcat protocol pipeline units records backlog reset groups tls shop mirror"
    " transactions gaps-kcat rules"
).split()


def run(options, name):
    """Runs one check, prints its result, and returns whether it passed. A skip passes, except in strict mode."""
    if harness.interrupted.is_set():
        return False
    check, *downloads = CHECKS[name]
    home = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=options.work / "runs"))
    try:
        for download in downloads:
            download(options.work)
        start = time.monotonic()
        with harness.Test(options, name, home) as test:
            check(test)
            test.require_health()
        kills = [f"{test.cluster.kills} nodes killed"] if test.cluster and test.cluster.kills else []
        result = f"ok {name}: " + ", ".join([f"{time.monotonic() - start:.1f} s", *test.notes, *kills])
    except harness.Skipped as reason:
        result = f"SKIPPED {name}: {reason}"
    except Exception as error:
        problem = error if isinstance(error, harness.Failed) else traceback.format_exc()
        print(f"FAILED {name}: {problem}\n    logs: {home}\n", end="", flush=True)
        return False
    print(result + "\n", end="", flush=True)
    shutil.rmtree(home)
    return result.startswith("ok") or not harness.STRICT


def main():
    parser = argparse.ArgumentParser(description=__doc__, epilog="checks: " + " ".join(CHECKS))
    parser.add_argument("graven", type=lambda path: Path(shutil.which(path) or path).resolve(), help="the program")
    parser.add_argument("work", type=lambda path: Path(path).resolve(), help="the directory for downloads and logs")
    parser.add_argument("names", nargs="*", help="the checks to run")
    parser.add_argument("--bootstrap", metavar="HOST:PORT", help="test this broker instead of graven")
    parser.add_argument("--compare", metavar="HOST:PORT", help="compare the responses of `protocol` with this Kafka's")
    parser.add_argument("--jobs", type=int, help="checks that run at once (default: 1, or 6 for the quick set)")
    parser.add_argument("--kafka", action="store_true", help="run `suite-CLIENT` against Kafka instead of graven")
    parser.add_argument("--only", default="", metavar="REGEX", help="run only these tests of `suite-CLIENT`")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args()
    if unknown := set(options.names) - CHECKS.keys():
        parser.error(f"unknown checks: {' '.join(unknown)}")
    harness.reset_inherited_state()
    # `registry` needs Karapace, which cannot be downloaded.
    available = [name for name in CHECKS if name != "registry" or shutil.which("karapace")]
    names = options.names or (available if harness.LONG else QUICK)
    (options.work / "runs").mkdir(parents=True, exist_ok=True)
    print(f"GRAVEN_SEED={harness.SEED}", flush=True)

    # Builds would disturb running checks. `run` reports the errors.
    for download in {download for name in names for download in CHECKS[name][1:]}:
        with contextlib.suppress(harness.Skipped, harness.Failed):
            download(options.work)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: harness.interrupted.set())
    with ThreadPoolExecutor(options.jobs or (6 if names is QUICK else 1)) as pool:
        return 0 if all(list(pool.map(partial(run, options), names))) else 1


if __name__ == "__main__":
    sys.exit(main())
