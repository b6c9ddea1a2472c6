"""Child processes, waiting with deadlines, and the cluster under test."""

import contextlib
import faulthandler
import json
import os
import random
import selectors
import signal
import socket
import subprocess
import threading
import time

STRICT = os.environ.get("GRAVEN_NO_SKIP") == "1"
LONG = os.environ.get("GRAVEN_LONG") == "1"
SEED = int(os.environ.get("GRAVEN_SEED") or random.randrange(1 << 32))
PATIENCE_S = int(os.environ.get("GRAVEN_PATIENCE") or (180 if LONG else 60))
# The deadline of a whole check, which bounds the waits that have no limit of their own.
DEADLINE_S = 20 * PATIENCE_S
NODES = ("n1", "n2", "n3")
# Settings for checks whose raw requests are not retried: a busy machine must not change the leader.
STEADY = ("raft.election_ms=3000", "raft.disk_stall_ms=30000")
# Set by a signal. Running checks then fail at their next wait, and end their processes.
interrupted = threading.Event()
# The first ports of blocks of ten, which are reserved as in the process tests: see "Ports" in ../README.md.
BLOCKS = range(10_000, 19_980, 10)
RESERVATION = 9
reservations = []


class Failed(Exception):
    pass


class Skipped(Exception):
    pass


def require(condition, problem):
    if not condition:
        raise Failed(problem)


def equal(actual, expected, what):
    if actual != expected:
        raise Failed(f"{what}: got {actual!r:.600}, expected {expected!r:.600}")


def reset_inherited_state():
    """Resets the signals and variables that children would inherit. Must run before any thread starts."""
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    for number in (signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    for name in ("GRAVEN_CLIENT", "GRAVEN_STDERR_FILE", "NOTIFY_SOCKET", "JOURNAL_STREAM"):
        os.environ.pop(name, None)


def free_ports(count):
    """Reserves adjacent free ports until this process ends, and returns the first."""
    for _ in range(1000):
        first = random.SystemRandom().choice(BLOCKS)
        with contextlib.ExitStack() as held, contextlib.suppress(OSError):
            for block in range(first, first + count, BLOCKS.step):
                held.enter_context(bound(socket.SOCK_DGRAM, block + RESERVATION))

            for port in range(first, first + count):
                bound(socket.SOCK_STREAM, port).close()
                if port % BLOCKS.step != RESERVATION:
                    bound(socket.SOCK_DGRAM, port).close()

            reservations.append(held.pop_all())
            return first
    raise Failed("no ports are free")


def bound(kind, port):
    with contextlib.ExitStack() as on_error:
        end = on_error.enter_context(socket.socket(type=kind))
        end.bind(("127.0.0.1", port))
        on_error.pop_all()
        return end


class Process:
    """A child in its own process group. Its stdout is collected in `lines`, its stderr in a file."""

    def __init__(self, log, command, **options):
        self.log, self.lines, self.is_ending = log, [], False
        with open(log, "ab") as errors:
            self.child = subprocess.Popen(
                [str(part) for part in command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                errors="replace",
                start_new_session=True,
                **options,
            )
        self.reader = threading.Thread(target=self.collect, daemon=True)
        self.reader.start()

    def collect(self):
        for line in self.child.stdout:
            self.lines.append(line.rstrip("\n"))

    def write(self, text):
        with contextlib.suppress(BrokenPipeError):  # The exit status reports the cause.
            self.child.stdin.write(text)
            self.child.stdin.flush()

    def close(self):
        self.is_ending = True
        with contextlib.suppress(BrokenPipeError):
            self.child.stdin.close()

    def finish(self, check=True, patience_s=PATIENCE_S):
        """Closes stdin, waits for the exit, and returns the output."""
        self.close()
        deadline = time.monotonic() + patience_s
        while self.child.poll() is None:
            require(not interrupted.wait(0.02), "interrupted")
            if time.monotonic() > deadline:
                raise Failed(f"no exit within {patience_s} s: {self}")
        self.reader.join(PATIENCE_S)
        # With SIGUSR2, an adapter ends a consumer whose library hangs while it closes.
        require(not check or self.child.returncode in (0, -signal.SIGUSR2), str(self))
        return self.lines

    def kill(self):
        self.is_ending = True
        if self.child.returncode is None:
            with contextlib.suppress(ProcessLookupError):  # Another thread may have reaped it since.
                os.killpg(self.child.pid, signal.SIGKILL)
            self.child.wait()

    def __str__(self):
        tail = self.lines[-3:] + self.log.read_text(errors="replace").splitlines()[-8:]
        return "\n    ".join([f"{self.log.stem} has status {self.child.returncode}", *(line[:300] for line in tail)])


class Test(contextlib.ExitStack):
    """One run of a check: its directory, its processes, and its cluster or foreign broker."""

    running = set()

    def __init__(self, options, name, home):
        super().__init__()
        self.options, self.home, self.work = options, home, options.work
        self.random = random.Random(f"{SEED} {name}")
        self.prefix = f"{name}-{os.urandom(3).hex()}"  # A foreign broker keeps the topics of earlier runs.
        self.processes, self.thread_errors, self.notes, self.before_exit = [], [], [], []
        self.cluster, self.bootstrap, self.is_over = None, options.bootstrap, False
        watchdog = threading.Timer(DEADLINE_S, self.abort_run, [name])
        watchdog.daemon = True
        watchdog.start()
        Test.running.add(self)
        # Callbacks run in reverse order, so the deadline covers the other ones.
        self.callback(lambda: (watchdog.cancel(), Test.running.discard(self)))

    def abort_run(self, name):
        """Kills the processes of all running checks and exits, because a blocked thread cannot be cancelled."""
        try:
            interrupted.set()
            print(f"FAILED {name}: no end within {DEADLINE_S} s\n    logs: {self.home}", flush=True)
            faulthandler.dump_traceback()
            for process in [process for test in list(Test.running) for process in test.processes]:
                if process.child.returncode is None:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(process.child.pid, signal.SIGKILL)
        finally:
            os._exit(1)

    def connect(self, needs_graven=False, **cluster_options):
        if self.options.bootstrap and needs_graven:
            raise Skipped("needs graven, not --bootstrap")
        if not self.options.bootstrap:
            self.cluster = Cluster(self, **cluster_options)
            self.bootstrap = ",".join(f"127.0.0.1:{self.cluster.port(node) + 3}" for node in NODES)

    def spawn(self, name, command, may_exit=False, **options):
        process = Process(self.home / f"{len(self.processes):03}-{name}.log", command, **options)
        process.is_ending = may_exit
        self.processes.append(process)
        return process

    def run(self, name, command, text="", check=True):
        process = self.spawn(name, command, may_exit=True)
        process.write(text)
        process.finish(check)
        return process

    def wait(self, what, condition):
        """Polls until `condition` returns a true value. Fails early if a process or a thread has died."""
        deadline = time.monotonic() + PATIENCE_S
        while not (value := condition()):
            self.require_health()
            if time.monotonic() > deadline:
                raise Failed(f"waited {PATIENCE_S} s for {what() if callable(what) else what}")
            require(not interrupted.wait(0.1) and not self.is_over, "interrupted")
        return value

    def require_health(self):
        for error in self.thread_errors:
            raise error
        for process in self.processes:
            if process.child.poll() is not None and not process.is_ending:
                raise Failed(f"unexpected exit: {process}")

    def repeat(self, interval_s, action):
        """Calls `action` periodically in a thread, and returns a function that stops the thread."""
        stopped = threading.Event()

        def loop():
            try:
                due = time.monotonic() + interval_s
                while not stopped.wait(due - time.monotonic()):
                    due = time.monotonic() + interval_s
                    action()
            except Exception as error:
                self.thread_errors.append(error)

        thread = threading.Thread(target=loop, daemon=True)
        thread.start()
        return self.callback(lambda: (stopped.set(), thread.join()))

    def maybe_kill_nodes(self):
        if LONG and self.cluster:
            self.repeat(
                10,
                lambda: self.cluster.restart(
                    self.cluster.leader() if self.random.random() < 0.75 else self.random.choice(NODES)
                ),
            )

    def maybe_kill_leader(self):
        if self.cluster:
            self.cluster.restart(self.cluster.leader())

    def __exit__(self, *error):
        self.is_over = True
        for stop in self.before_exit:
            with contextlib.suppress(Failed):
                stop()
        # Processes end first, which releases threads that write to them. A thread may have started another.
        for process in self.processes:
            process.kill()
        super().__exit__(*error)
        for process in self.processes:
            process.kill()


class Cluster:
    """Three nodes on loopback. With `relayed`, their packets to each other pass a relay that can drop them."""

    def __init__(self, test, tls=False, relayed=False, settings=()):
        self.test, self.dir, self.base = test, test.home / "cluster", free_ports(30)
        self.nodes, self.isolated, self.kills = {}, None, 0
        test.run(
            "init",
            [
                test.options.graven,
                "init",
                "--dir",
                self.dir,
                "--set",
                "wal.segment_bytes=16M",
                *(f"--set={setting}" for setting in settings),
                *([] if tls else ["--set", "http.plain=true"]),
                *(f"--node={node}=127.0.0.1:{self.port(node)}" for node in NODES),
            ],
        )
        if relayed:
            self.start_relay()
        for node in NODES:
            self.start(node)
        self.leader()

    def port(self, node):
        return self.base + 10 * NODES.index(node)

    def start(self, node):
        self.nodes[node] = self.test.spawn(
            node, [self.test.options.graven, "start", "--config", self.dir / node / "graven.toml"]
        )
        self.test.wait(f"{node} to start", lambda: "ready" in self.nodes[node].lines)

    def graven(self, *arguments, **options):
        command = [self.test.options.graven, "--client", self.dir / "client.toml", *arguments]
        return self.test.run(f"graven-{arguments[0]}", command, **options).lines

    def leader(self):
        return self.test.wait(
            "a leader", lambda: json.loads("".join(self.graven("status", "--json", check=False)) or "{}").get("leader")
        )

    def restart(self, node):
        """Kills a node, and starts it again once the others have a leader."""
        self.nodes[node].kill()
        self.kills += 1
        self.test.wait("another leader", lambda: self.leader() != node)
        self.start(node)

    def start_relay(self):
        """Moves each node's peer socket to its port + 5, and forwards datagrams from the advertised port."""
        selector = self.test.enter_context(selectors.DefaultSelector())
        outlets = {}

        def bind(port, route):
            end = self.test.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            end.bind(("127.0.0.1", port))
            selector.register(end, selectors.EVENT_READ, route)
            return end

        def forward():
            for key, _ in selector.select(0.05):
                packet, source = key.fileobj.recvfrom(65_536)
                outlet, target = key.data(key.fileobj, source)
                if not self.isolated or self.port(self.isolated) + 5 not in (source[1], target[1]):
                    outlet.sendto(packet, target)

        def inbound(inlet, source):
            if (inlet, source) not in outlets:
                outlets[inlet, source] = bind(0, lambda *_: (inlet, source))
            return outlets[inlet, source], ("127.0.0.1", inlet.getsockname()[1] + 5)

        for node in NODES:
            config, port = self.dir / node / "graven.toml", self.port(node)
            # The first `peer` is the one under [listen].
            config.write_text(
                config.read_text().replace(f'peer = "127.0.0.1:{port}"', f'peer = "127.0.0.1:{port + 5}"', 1)
            )
            bind(port, inbound)
        self.test.repeat(0, forward)
