#!/usr/bin/env python3
"""Tests the clients for Python and JavaScript against real nodes. See tests/README.md."""

import argparse
import functools
import os
import resource
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import applications
import bursts
import cold_copies
import compaction
import credentials
import faults
import handlers
import openapi
import outages
import positions
import samples
import sessions
from authorities import Authority
from nodes import IS_LONG, SEED, Cluster
from remote import Driver
from scenarios import SCENARIOS, Case

HERE = Path(__file__).resolve().parent
# Most scenarios wait, so many run at once.
AT_ONCE = 12
# The proxies take two descriptors for each connection of a burst.
OPEN_FILES = 4096
Checks = dict[str, Callable[[], None]]


class Suite:
    def __init__(self, options: argparse.Namespace, home: Path, stack: ExitStack) -> None:
        self.program, self.js, self.only = options.program.resolve(), options.js.resolve(), options.only
        self.home, self.stack, self.passed, self.failed = home, stack, list[str](), list[str]()
        self.env = {**os.environ, "PYTHONPATH": str(samples.ROOT / "clients/python/src"), "GRAVEN_SEED": str(SEED)}
        commands = {kind: [sys.executable, str(HERE / "driver.py"), kind] for kind in ("blocking", "asyncio")}
        commands["js"] = ["node", str(HERE / "driver.mjs"), str(self.js / "dist/index.js")]
        self.drivers = {kind: stack.enter_context(closing(Driver(it, self.env))) for kind, it in commands.items()}

    def cluster(self, size: int, *settings: str) -> Cluster:
        return self.stack.enter_context(closing(Cluster(self.program, self.home, size, *settings)))

    def cases(self, name: str, cluster: Cluster) -> list[Case]:
        return [Case(driver.module, cluster, f"{kind}-{name}") for kind, driver in self.drivers.items()]

    def for_each_client(self, cluster: Cluster, *scenarios: Callable[[Case], None]) -> Checks:
        """The two clients for Python share most of their code, so at smoke size they take turns."""
        checks: Checks = {}
        for number, run in enumerate(scenarios):
            cases = self.cases(run.__name__, cluster)
            if not IS_LONG and not self.only:
                del cases[number % 2]
            checks |= {case.name: functools.partial(run, case) for case in cases}
        return checks

    def lifecycles(self, cluster: Cluster, secured: Cluster) -> Checks:
        def check(topic: str, *command: str | Path) -> None:
            cluster.run("stream", "create", topic, "--partitions=3")
            samples.run(*command, cluster.urls[0], topic, *secured.secure_address(), cwd=self.home, env=self.env)

        def connections() -> None:
            home = self.directory()
            samples.run(sys.executable, HERE / "connections.py", *secured.secure_address(), cwd=home, env=self.env)

        return {
            "python-connections": connections,
            "python-lifecycles": lambda: check("python", sys.executable, HERE / "lifecycles.py"),
            "js-lifecycles": lambda: check("js", "node", HERE / "lifecycles.mjs", self.js / "dist/index.js"),
        }

    def credentials(self, plain: Cluster, secured: Cluster) -> Checks:
        checks = self.for_each_client(
            secured,
            credentials.a_password_in_the_address_is_sent_and_never_shown,
            credentials.a_node_that_is_down_does_not_hide_a_wrong_scheme,
            credentials.a_token_may_be_read_from_a_file_with_a_byte_order_mark,
        )
        for case in self.cases("a_wrong_scheme_is_not_retried", secured):
            checks[case.name] = functools.partial(credentials.a_wrong_scheme_is_not_retried, case, plain)

        authority = Authority(self.directory())
        chain = [f"http.certificate={authority.chain}", f"http.key={authority.key}"]
        for case in self.cases("an_intermediate_may_be_the_authority", self.cluster(1, "http.plain=false", *chain)):
            checks[case.name] = functools.partial(credentials.an_intermediate_may_be_the_authority, case, authority)
        return checks

    def bursts(self, plain: Cluster, secured: Cluster) -> None:
        """Runs one at a time, because a burst would delay the other scenarios of its driver."""
        checks = self.for_each_client(
            secured,
            bursts.a_burst_over_tls_shares_connections,
            bursts.a_burst_of_appends_with_a_wrong_scheme_fails_together,
            bursts.a_burst_uses_open_connections_while_handshakes_hang,
        )
        checks |= self.for_each_client(
            plain,
            bursts.a_burst_of_followers_and_idle_workers_blocks_no_call,
            bursts.a_burst_delays_no_renewal,
            bursts.a_burst_at_a_silent_node_ends_by_its_deadline,
            bursts.a_call_overtakes_a_burst_of_followers,
            bursts.a_first_burst_to_a_topic_is_merged,
        )
        for name, check in checks.items():
            self.check(name, check)

    def slow_paths(self, plain: Cluster, secured: Cluster) -> Checks:
        """Bursts that mostly wait, and so can run together."""
        checks = self.for_each_client(secured, bursts.slow_handshakes_fail_no_follower)
        checks |= self.for_each_client(
            plain,
            handlers.a_stop_in_an_outage_waits_for_its_cursor_only_once,
            handlers.a_loop_ends_before_its_buffer_if_its_cursor_cannot_be_stored,
        )
        return checks | self.for_each_client(plain, positions.a_wide_cursor_is_stored_together_and_in_full)

    def services(self, cluster: Cluster, rounds: int) -> None:
        commands = [[sys.executable, str(HERE / "service.py"), kind] for kind in ("blocking", "asyncio")]
        if not IS_LONG and not self.only:
            del commands[SEED % 2]
        commands.append(["node", str(HERE / "service.mjs"), str(self.js / "dist/index.js")])
        outages.busy_services_survive_kills(commands, self.env, cluster, rounds)

    def directory(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.home))

    def check(self, name: str, check: Callable[[], None]) -> None:
        if self.only in name:
            try:
                check()
                self.passed.append(name)
            except Exception:
                print(f"FAILED {name}\n{traceback.format_exc()}")
                self.failed.append(name)

    def together(self, checks: Checks) -> None:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            list(pool.map(self.check, checks, checks.values()))

    def run(self) -> None:
        cluster, secured = self.cluster(3, "raft.election_ms=500"), self.cluster(1, "http.plain=false")
        checks: Checks = {
            "examples": lambda: samples.examples(cluster, self.directory(), self.env),
            "tutorials": lambda: samples.tutorials(cluster, self.directory(), self.env, self.js),
        }
        checks |= self.for_each_client(secured, outages.a_token_and_the_authority_are_checked)
        # The proxy makes the faults of these scenarios, so one node will do.
        proxied = cluster if IS_LONG else self.cluster(1)
        checks |= self.lifecycles(proxied, secured)
        checks |= self.credentials(proxied, secured)
        checks |= self.for_each_client(self.cluster(1), *compaction.SCENARIOS, *positions.SCENARIOS)
        copied = self.cases("cold", self.cluster(1))
        checks["cold-copy"] = functools.partial(cold_copies.clients_outlive_a_return_to_a_cold_copy, copied)
        scenarios = [faults.random_faults_neither_repeat_a_write_nor_hide_one, *sessions.SCENARIOS, *SCENARIOS]
        scenarios += handlers.SCENARIOS
        self.together(checks | self.for_each_client(proxied, *scenarios))
        self.bursts(proxied, secured)
        self.together(self.slow_paths(proxied, secured))
        if IS_LONG:
            programs = applications.Applications(cluster, self.directory(), self.env, self.js)
            self.check("frameworks", programs.frameworks)
            self.check("load", programs.load)
            self.check("crowd", lambda: applications.crowd(secured, self.env))
            self.check("installs", lambda: samples.installs(cluster, self.directory()))
            self.check("declarations", lambda: samples.declarations(self.js))
            self.check("openapi", lambda: openapi.fuzz(self.cluster(1), self.directory()))
            self.check("browser", lambda: samples.browser(self.program, self.directory(), self.js))
        cases, rounds = self.cases("pipeline", cluster), 10 if IS_LONG else 1
        self.check("pipelines", lambda: outages.pipelines_survive_the_death_of_each_node(cases, cluster, rounds))
        self.check("services", lambda: self.services(cluster, rounds))
        for node in filter(cluster.listens, cluster.ports):
            cluster.kill(node)
        self.together(self.for_each_client(cluster, outages.a_write_that_reaches_no_node_is_refused))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the graven program")
    parser.add_argument("js", type=Path, help="the directory in which build-js has compiled the JavaScript client")
    parser.add_argument("only", nargs="?", default="", help="run only the checks with this in their name")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for name in ("GRAVEN_CLIENT", "GRAVEN_STDERR_FILE", "NOTIFY_SOCKET", "JOURNAL_STREAM"):
        os.environ.pop(name, None)
    os.environ.update(no_proxy=f"127.0.0.1,{os.environ.get('no_proxy', '')}", PYTHONDONTWRITEBYTECODE="1")

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < OPEN_FILES:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard if 0 <= hard < OPEN_FILES else OPEN_FILES, hard))

    began, home = time.monotonic(), Path(tempfile.mkdtemp(prefix="graven-clients-"))
    with ExitStack() as stack:
        suite = Suite(options, home, stack)
        print(f"GRAVEN_SEED={SEED}")
        suite.run()
    print(f"{len(suite.passed)} passed, {len(suite.failed)} failed, in {time.monotonic() - began:.0f} s")
    if suite.failed:
        print(f"the nodes' files are in {home}")
    else:
        shutil.rmtree(home, ignore_errors=True)
    return 1 if suite.failed or not suite.passed else 0


if __name__ == "__main__":
    sys.exit(main())
