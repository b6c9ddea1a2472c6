"""An operator's slips: forgotten, repeated and interrupted steps, and files that are lost or come from another node.

A slip must cost no record, and graven must advise the smallest remedy. That is a new node only if the log is lost.
"""

import json
import re
import shutil
import signal
from pathlib import Path
from random import Random

import manual_steps
from installation import SERVICE_USER, Installation, advised

from nodes import wait_for

# Files that a node can do without, and those that it fetches from the others.
DISPENSABLE = ["peers.toml", "reset.key", "graven.pid", "data/cut", "data/*.reserve*", "data/released"]
FETCHED = ["data/archive-*"]


def segments(site: Installation, name: str, state: str) -> list[Path]:
    listed = json.loads(site.run(f"graven wal inspect --json hosts/{name}/data").stdout)["segments"]
    return [Path(f"hosts/{name}/data/{segment['segment']}.seg") for segment in listed if segment["state"] == state]


def files_of(name: str, pattern: str) -> list[Path]:
    return sorted(Path("hosts", name).glob(pattern))


def stop_somehow(site: Installation, name: str, random: Random) -> None:
    site.stop(name, how=random.choice((signal.SIGTERM, signal.SIGKILL)))


def refused_start(site: Installation, name: str) -> str:
    """The message of a start that a small mishap prevents."""
    refusal = site.try_start(name)
    assert refusal, f"{name} has started"
    assert refusal.returncode == 2, f"exit {refusal.returncode}: {refusal.stderr}"
    assert "member replace" not in refusal.stderr, f"the remedy is too large: {refusal.stderr}"
    return refusal.stderr


def lose_file(site: Installation, random: Random) -> None:
    """Deletes or empties a file of a running or stopped node."""
    name = random.choice(site.names)
    if random.random() < 0.7:
        manual_steps.shorten_log(site, random)
    is_stopped = random.random() < 0.7
    if is_stopped:
        stop_somehow(site, name, random)

    kinds = [files_of(name, pattern) for pattern in DISPENSABLE + ["data/released"] * 3]
    if is_stopped:
        spare = files_of(name, "data/*.seg")[-1:]
        kinds += [files_of(name, "data/LOCK"), spare]
    if len(site.names) > 1:
        kinds += [files_of(name, pattern) for pattern in FETCHED]
    if len(site.names) > 1 and is_stopped:
        kinds.append(segments(site, name, "sealed")[-1:])

    file = random.choice(random.choice([files for files in kinds if files]))
    if random.random() < 0.5:
        file.write_bytes(b"")
    else:
        file.unlink(missing_ok=True)
    print(f"    {'emptied' if file.exists() else 'deleted'} {file}")
    if is_stopped:
        site.start(name)
    remove_quarantine(site, name)


def remove_quarantine(site: Installation, name: str) -> None:
    wait_for(f"{name} to be ok", lambda: name in site.healthy())
    site.must(f"rm -rf hosts/{name}/data/quarantine-*")


def renew_as_advised(site: Installation, name: str) -> None:
    """Gives a stopped node, whose certificate or key is wrong, the new ones that its start and `doctor` advise."""
    said = refused_start(site, name)
    command = advised(said, "graven certs node")
    doctor = site.run(f"graven doctor --config hosts/{name}/graven.toml").stdout
    assert command in doctor and "new node" not in doctor, f"doctor disagrees with the start: {doctor}"

    option = " --request" if site.authority else ""
    site.must(command.replace("DIR", "cluster") + option)
    site.sign(f"cluster/{name}/node")
    site.must(f"cp cluster/{name}/node.key cluster/{name}/node.crt hosts/{name}")
    site.must(f"chown -R {SERVICE_USER}:{SERVICE_USER} hosts/{name}")
    site.start(name)

    if "graven certs renew" in said:
        site.must(advised(said, "graven certs renew").replace("DIR", "cluster") + option)
        site.deliver_certificate(name)


def lose_credentials(site: Installation, random: Random) -> None:
    name = random.choice(site.names)
    site.stop(name)
    file = random.choice(("node.key", "node.crt", "ca.crt"))
    Path("hosts", name, file).unlink()
    print(f"    deleted {file} of {name}")

    if file == "ca.crt":
        assert "DIR/ca.crt" in refused_start(site, name)
        site.must(f"cp cluster/ca.crt hosts/{name}; chown {SERVICE_USER} hosts/{name}/ca.crt")
        site.start(name)
    else:
        renew_as_advised(site, name)


def swap_file(site: Installation, random: Random) -> None:
    """Overwrites a file of a stopped node with another node's."""
    name, other = random.sample(site.names, 2)
    kind = random.choice(("certificate", "graven.toml", "peers.toml", "reset.key", "data/released", "data/cut"))
    print(f"    {name} gets the {kind} of {other}")
    home = Path("hosts", name)
    earlier = Path("hosts", other, "data/released").read_bytes()
    if kind == "data/released":
        manual_steps.shorten_log(site, random)
    site.stop(name)

    if kind == "certificate":
        # The same mistake may have been made in the administrator's directory.
        for directory in [home, Path("cluster", name)][: random.randint(1, 2)]:
            site.must(f"cp hosts/{other}/node.key hosts/{other}/node.crt {directory}")
        renew_as_advised(site, name)
    elif kind == "graven.toml":
        own = (home / kind).read_bytes()
        shutil.copyfile(f"hosts/{other}/{kind}", home / kind)
        assert f"the graven.toml of {name}" in refused_start(site, name)
        (home / kind).write_bytes(own)
        site.start(name)
    else:
        shutil.copyfile(f"hosts/{other}/{kind}", home / kind)
        if kind == "data/released" and random.random() < 0.5:
            (home / kind).write_bytes(earlier)
        site.start(name)


def overwrite_newest_segment(site: Installation, random: Random) -> None:
    """A lagging node's file of the same name is still a spare. The start must notice what it has replaced."""
    name = random.choice(site.names)
    site.append(random.randint(130, 260))
    site.patiently(f"graven read --node {name} --linearizable --format none")
    site.stop(name)

    # A node that was idle has begun its newest segment without any entry.
    [active] = segments(site, name, "active")
    last_entry = site.run(f"graven wal inspect --entries hosts/{name}/data | tail -n 1").stdout
    if active.stem not in last_entry:
        site.start(name)
        return

    own = active.read_bytes()
    shutil.copyfile(files_of(name, "data/*.seg")[-1], active)
    assert site.run(f"graven doctor --config hosts/{name}/graven.toml").returncode == 6, "doctor sees no loss"
    assert (refusal := site.try_start(name)) and refusal.returncode == 6, f"{name} starts without its newest segment"

    active.write_bytes(own)
    site.start(name)


def start_as_root(site: Installation, random: Random) -> None:
    """Root starts a stopped service by hand, as `doctor` advises, and later starts the service again."""
    name = random.choice(site.names)
    site.stop(name)
    assert "graven start --config" in site.run(f"graven doctor --config hosts/{name}/graven.toml").stdout

    site.must(f"rm -f hosts/{name}/reset.key hosts/{name}/data/LOCK")
    site.start(name, user=0)
    manual_steps.shorten_log(site, random)
    stop_somehow(site, name, random)
    site.start(name)


def start_in_container(site: Installation, random: Random) -> None:
    """Root runs on another user's volume, and may give files away but not use those of others."""
    name = random.choice(site.names)
    site.stop(name)
    site.must(f"chmod -R a+rwX hosts/{name}")

    site.start(name, user=0, wrapper=("setpriv", "--bounding-set=-all,+chown"))
    manual_steps.shorten_log(site, random)
    site.patiently(f"graven read --node {name} --linearizable --format none")
    site.stop(name)
    site.must(f"chown -R {SERVICE_USER}:{SERVICE_USER} hosts/{name}; chmod -R go= hosts/{name}")
    site.start(name)


def keep_old_retention(site: Installation, random: Random) -> None:
    """A new node's file is overwritten with old settings. Its promotion warns of that."""
    name, said = manual_steps.join(site)
    site.stop(name)
    site.must(f"sed -i.right 's/^bytes = .*/bytes = \"50G\"/' hosts/{name}/graven.toml")
    site.start(name)
    site.patiently(advised(said, "graven member add"))

    old = random.choice(site.names[:-1])
    warning = site.patiently(f"graven member replace -q {old} {name}")
    assert f"retention.bytes of {name} keeps less" in warning, warning
    manual_steps.retire(site, old)

    site.stop(name)
    site.must(f"mv hosts/{name}/graven.toml.right hosts/{name}/graven.toml")
    site.start(name)


def forget_chown(site: Installation, random: Random) -> None:
    """Root has copied some of a node's files, and they belong to root now."""
    name = random.choice(site.names)
    site.stop(name)
    files = random.choice(("", "/data", "/data/*.seg", "/data/LOCK", "/node.key"))
    print(f"    root owns hosts/{name}{files}")
    site.must(f"chown -R 0:0 hosts/{name}{files}")

    said = refused_start(site, name)
    assert "was damaged" not in said, said
    command = advised(said, "chown")
    if files:
        doctor = site.run(f"graven doctor --config hosts/{name}/graven.toml").stdout
        assert command in doctor, f"doctor disagrees with the start: {doctor}"
    site.must(command)
    site.start(name)


def use_outdated_directory(site: Installation, random: Random) -> None:
    """A second administrator works with the directory of the first day. What succeeds there must be usable."""
    if random.random() < 0.5:
        manual_steps.change_authority(site, random)
    if site.authority or not Path("outdated/ca/ca.key").exists():
        return
    outdated = "GRAVEN_CLIENT=outdated/client.toml graven"
    site.must('sed -i "s/^endpoints.*/$(grep ^endpoints cluster/client.toml)/" outdated/client.toml')

    name = random.choice(site.names)
    renewed = site.run(f"{outdated} certs renew {name} --dir outdated")
    if renewed.returncode == 0:
        site.deliver(name, f"outdated/{name}/node.key", f"outdated/{name}/node.crt")
        site.stop(name)
        site.start(name)

    name = f"n{next(site.serials) + 10}"
    created = site.run(f"{outdated} init --join {name}={site.new_host()}:5470 --dir outdated")
    if created.returncode != 0:
        assert created.returncode == 2 and "outdated" in created.stderr, created.stderr
        return

    site.install(name, "outdated")
    site.patiently(advised(created.stderr, "graven member add"))
    site.patiently(f"graven member promote {name}")
    site.patiently(f"graven transfer {name}")
    site.append(2500)
    site.patiently(f"graven member remove {name}")
    site.stop(name)
    site.must(f"rm -r hosts/{name}")


def start_on_new_disk(site: Installation, name: str) -> None:
    """The steps of "Replace a lost disk" before `member replace`."""
    address = f"{site.host(name)}:5470"
    site.must(f"rm -r hosts/{name}; graven init --join {name}={address} --dir cluster --replace")
    site.install(name)


def forget_replacement(site: Installation, random: Random) -> None:
    """The new node runs, but is no member yet. To stop another node now would stop the cluster."""
    name = random.choice(site.names)
    site.stop(name, how=signal.SIGKILL)
    start_on_new_disk(site, name)
    site.append(1)

    assert name not in site.healthy(), f"status calls {name} ok"
    manual_steps.follow_advice(site, "disowned", name, "graven member replace")
    site.patiently(f"graven transfer {name}")


def interrupt_replacement(site: Installation, random: Random) -> None:
    """A script has repeated the steps that once added a voter. Later its replacement ends after the removal."""
    name = random.choice(site.names)
    address = f"{site.host(name)}:5470"
    for step in random.sample((f"add {name} --address {address}", f"promote {name}"), random.randint(1, 2)):
        site.patiently(f"graven member {step}")

    site.stop(name, how=signal.SIGKILL)
    start_on_new_disk(site, name)
    if random.random() < 0.5:
        site.patiently(f"graven member remove {name}")
    else:
        site.run(f"timeout -s KILL {random.uniform(0.05, 1):.2f} graven member replace {name} {name}")
    site.patiently(f"graven member replace {name} {name} --address {address}")
    assert re.search(rf"(?m)^{name} .* voter ", site.patiently("graven member list")), f"{name} has lost its vote"


def replace_two_disks(site: Installation, random: Random) -> None:
    """Two disks are lost, and the operator starts a new node for each."""
    survivor, *lost = random.sample(site.names, 3)
    site.stop(*lost, how=signal.SIGKILL)
    for name in lost:
        start_on_new_disk(site, name)

    def advice() -> str:
        return " ".join(finding["do"] for finding in site.findings() if finding["code"] == "no_leader")

    assert "Majority lost" in (said := wait_for("doctor to miss the leader", advice)), said
    assert site.healthy() == {survivor}, f"status calls {site.healthy()} ok"
    manual_steps.recover_from(site, survivor)
