"""Downloads and builds the clients in the work directory. Each function returns the start of a command."""

import hashlib
import shutil
import subprocess
import sys
import threading
from pathlib import Path

from harness import Failed, Skipped

SOURCES = Path(__file__).resolve().parent / "clients"
PYTHON_PACKAGES = {
    "confluent-kafka": "confluent-kafka==2.16.2",
    "kafka-python": "kafka-python==3.0.13 lz4==4.4.5 python-snappy==0.7.3 cramjam==2.15.0 zstandard==0.26.0"
    " xxhash==4.1.0 httptools==0.9.0 certifi",
    "aiokafka": "aiokafka==0.15.0 cramjam==2.15.0",
}
# Enough for a download from a slow mirror, or a build on one core.
COMMAND_DEADLINE_S = 1800
lock = threading.Lock()


def prepare(directory, sources, download, build="true"):
    """Copies `sources` and runs two shell commands, unless an earlier run did the same.

    A failed download skips the check; a failed build fails it.
    """
    files = sorted((SOURCES / sources).iterdir()) if sources else []
    digest = hashlib.sha256(repr([download, build, *map(Path.read_bytes, files)]).encode()).hexdigest()
    stamp = directory / "prepared"
    with lock:
        if stamp.exists() and stamp.read_text() == digest:
            return directory
        directory.mkdir(parents=True, exist_ok=True)
        for file in files:
            shutil.copy(file, directory)
        for command, problem in ((download, Skipped), (build, Failed)):
            try:
                result = subprocess.run(
                    command,
                    shell=True,
                    cwd=directory,
                    text=True,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    timeout=COMMAND_DEADLINE_S,
                )
            except subprocess.TimeoutExpired:
                raise problem(f"`{command}` did not end within {COMMAND_DEADLINE_S} s") from None
            if result.returncode != 0:
                raise problem(f"`{command}` failed: {result.stdout.strip()[-800:]}")
        stamp.write_text(digest)
    return directory


def python(work, library):
    home = prepare(
        work / library, None, f"'{sys.executable}' -m venv . && bin/pip install -q {PYTHON_PACKAGES[library]}"
    )
    return [home / "bin/python", SOURCES / "client.py", library]


def kafkajs(work):
    return [
        "node",
        prepare(work / "kafkajs", "kafkajs", "npm install --no-audit --no-fund --no-package-lock") / "client.mjs",
    ]


def debian(work, name, packages):
    """Unpacks Debian packages without installing them. Their libraries are in `lib`."""
    return prepare(
        work / name,
        None,
        f"rm -f *.deb && apt-get download {packages}",
        "for deb in *.deb; do dpkg -x $deb . || exit; done; ln -sfn usr/lib/*-linux-gnu lib",
    )


def kcat(work):
    if shutil.which("kcat"):
        return ["kcat"]
    home = debian(work, "kcat", "kcat librdkafka1 libyajl2 libsasl2-2")
    return ["env", f"LD_LIBRARY_PATH={home}/lib", home / "usr/bin/kcat"]


def kcat_adapter(work):
    *environment, program = kcat(work)
    return [*environment, "sh", SOURCES / "kcat.sh", program]


def jvm(work: Path, name: str, *options: str) -> list[str]:
    home = prepare(
        work / name,
        name,
        "mvn -q -B dependency:copy-dependencies -DoutputDirectory=jars",
        "javac -proc:none -cp 'jars/*' -d classes *.java",
    )
    path = f"{home}/classes:{home}/jars/*"
    return ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", *options, "-cp", path]


def java(work):
    return jvm(work, "java")


def flink(work: Path) -> list[str]:
    return jvm(work, "flink")


def spark(work: Path) -> list[str]:
    return jvm(work, "spark", "-Xmx1g", "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED")


def spring(work: Path) -> list[str]:
    return jvm(work, "spring")


def quixstreams(work: Path) -> list[str | Path]:
    download = f"'{sys.executable}' -m venv . && bin/pip install -q quixstreams==3.28.1"
    home = prepare(work / "quixstreams", "quixstreams", download)
    return [home / "bin/python", home / "count.py"]


def platformatic(work: Path) -> list[str | Path]:
    home = prepare(work / "platformatic", "platformatic", "npm install --no-audit --no-fund --no-package-lock")
    return ["node", home / "roundtrip.mjs"]


def kafka_go(work: Path) -> list[str | Path]:
    return [prepare(work / "kafka-go", "kafka-go", "go mod tidy", "go build -buildvcs=false -o client .") / "client"]


def go(work, library):
    return [prepare(work / "go", "go", "go mod tidy", "go build -buildvcs=false -o client .") / "client", library]


def franz_suite(work):
    go(work, "franz-go")
    package = "github.com/twmb/franz-go/pkg/kgo"
    return [
        prepare(
            work / "suite",
            None,
            f"cp ../go/go.* . && go list -mod=mod -test -deps {package} >/dev/null",
            f"go test -vet=off -c -o suite {package}",
        )
        / "suite"
    ]


def rdkafka(work):
    lib = debian(work, "librdkafka", "librdkafka1 librdkafka-dev libsasl2-2") / "lib"
    (lib / "rdkafka.pc").write_text(f"Name: rdkafka\nDescription: unpacked\nVersion: 2.0.2\nLibs: -L{lib} -lrdkafka\n")
    home = prepare(
        work / "rdkafka", "rdkafka", "cargo fetch", f"PKG_CONFIG_PATH='{lib}' cargo build --target-dir target"
    )
    return ["env", f"LD_LIBRARY_PATH={lib}", home / "target/debug/client"]


def librdkafka_suite(work: Path) -> Path:
    """Builds librdkafka's tests from the sources in the crate rdkafka-sys, and returns their directory."""
    manifest = '[package]\nname = "sources"\n[lib]\npath = "none"\n[workspace]\n[dependencies]\nrdkafka-sys = "=4.11.1"'
    options = "--no-download --disable-optimization --disable-debug-symbols --disable-curl --disable-gssapi"
    home = prepare(
        work / "librdkafka-suite",
        None,
        f"echo '{manifest}' > Cargo.toml && cargo vendor -q && cp -rn vendor/rdkafka-sys/librdkafka .",
        f"cd librdkafka && ./configure {options} && make -j2 -C src && make -j2 -C src-cpp && make -j2 -C tests build",
    )
    return home / "librdkafka/tests"


def go_sources(module: str) -> str:
    """A command that copies a Go module to `source`, and downloads the dependencies of its tests."""
    return (
        f"go mod download {module} && rm -rf source && cp -r \"$(go list -m -f '{{{{.Dir}}}}' {module})\" source"
        " && chmod -R u+w source && cd source && go list -mod=mod -tags functional -test -deps . >/dev/null"
    )


def git_sources(repository: str, tag: str) -> str:
    """A command that clones a release to `source`, for libraries whose packages lack the tests."""
    return f"rm -rf source && git clone -q --depth 1 --branch {tag} https://github.com/{repository} source"


def kafka_go_suite(work: Path) -> Path:
    download = go_sources("github.com/segmentio/kafka-go@v0.4.51")
    return prepare(work / "kafka-go-suite", None, download, "cd source && go test -vet=off -c -o suite") / "source"


def sarama_suite(work: Path) -> Path:
    build = (
        "cd source && cp ../environment_test.go ."
        r" && sed -Ei 's/^func (existingEnvironment|setupFunctionalTest|resetProxies)\(/func _(/' functional_test.go"
        " && sed -i 's/minRequestLatencyInMs := 10/minRequestLatencyInMs := 0/' functional_producer_test.go"
        " && go test -vet=off -tags functional -c -o suite"
    )
    return prepare(work / "sarama-suite", "sarama-suite", go_sources("github.com/IBM/sarama@v1.62.0"), build) / "source"


def aiokafka_suite(work: Path) -> Path:
    packages = "aiokafka==0.14.0 cramjam==2.15.0 pytest==9.0.2 pytest-asyncio==1.3.0 pytest-mock==3.15.1"
    sources = git_sources("aio-libs/aiokafka", "v0.14.0")
    download = f"{sources} && '{sys.executable}' -m venv . && bin/pip install -q {packages}"
    # The tests then import the installed package, which has the compiled extensions.
    build = "rm -r source/aiokafka && mv conftest.py source/tests"
    return prepare(work / "aiokafka-suite", "aiokafka-suite", download, build) / "source"


def kafkajs_suite(work: Path) -> Path:
    sources = git_sources("tulios/kafkajs", "v2.2.4")
    download = f"{sources} && npm install --no-audit --no-fund --no-package-lock --ignore-scripts"
    edits = "s/:9095/:9102/; s/:9098/:9112/; s|./scripts/addPartitions.sh|node ../add-partitions.js|"
    build = (
        f"cd source && sed -i '{edits}' testHelpers/index.js"
        # The ids of graven's brokers begin at 1.
        r" && sed -i 's/of \[0, 1, 2]/of [1, 2, 3]/' src/producer/__tests__/idempotentProduceMessages.spec.js"
    )
    return prepare(work / "kafkajs-suite", "kafkajs-suite", download, build) / "source"
