"""The manual's procedures, followed word for word. Advice is typed as printed, apart from the placeholder DIR."""

import re
import signal
from pathlib import Path
from random import Random

from installation import Installation, advised, blocks

from nodes import wait_for


def join(site: Installation) -> tuple[str, str]:
    """Starts a new node. Returns its name, and the output of `init`."""
    name = f"n{next(site.serials) + 10}"
    said = site.must(f"graven init --join {name}={site.new_host()}:5470 --dir cluster")
    site.install(name)
    site.names.append(name)
    return name, said


def grow(site: Installation) -> None:
    name, said = join(site)
    added = site.patiently(advised(said, "graven member add"))
    site.patiently(advised(added, f"graven member promote {name}"))


def retire(site: Installation, name: str) -> None:
    site.stop(name)
    site.names.remove(name)
    site.must(f"rm -rf hosts/{name} cluster/{name}")


def add_and_remove(site: Installation, random: Random) -> None:
    grow(site)
    name = random.choice(site.names)
    site.patiently(f"graven member remove {name}")
    retire(site, name)


def replace(site: Installation, random: Random) -> None:
    old = random.choice(site.names)
    _, said = join(site)
    site.patiently(advised(said, "graven member replace").replace("OLD", old))
    retire(site, old)


def lose_disk(site: Installation, random: Random) -> None:
    name = random.choice(site.names)
    if random.random() < 0.5:
        replace_disk(site, name, random)
    else:
        type_lost_disk(site, name, random)


def type_lost_disk(site: Installation, name: str, random: Random) -> None:
    """Types "Replace a lost disk", and repeats its first and its last step."""
    address = f"{site.host(name)}:5470"
    steps = blocks("operate/members.md", "Replace a lost disk")
    create, pack, unpack, start, finish = (step.replace("log-2:5470", address).replace("n2", name) for step in steps)
    site.stop(name, how=signal.SIGKILL)
    site.must(f"rm -r hosts/{name}{random.choice(('', '/data'))}")

    for _ in range(random.randint(1, 2)):
        site.type(create)
    site.sign(f"cluster/{name}/node")
    for step in pack, unpack, start:
        site.type(step)
    for _ in range(2):
        site.patiently(finish.strip())
    site.must(f"rm -rf hosts/{name}.~*")


def replace_disk(site: Installation, name: str, random: Random) -> None:
    client_file = Path("cluster/client.toml").read_text()
    site.stop(name, how=signal.SIGKILL)
    said = site.run(f"rm -r hosts/{name}/data; graven start --config hosts/{name}/graven.toml").stderr

    site.must(advised(said, f"graven init --join {name}=").replace("DIR", "cluster"))
    site.must(f"rm -r hosts/{name}")
    site.install(name)
    if random.random() < 0.3:
        follow_advice(site, "disowned", name, "graven member replace")
    command = advised(said, "graven member replace")
    site.run(f"timeout -s KILL {random.uniform(0.05, 1):.2f} {command}")
    site.patiently(command)
    assert Path("cluster/client.toml").read_text() == client_file, "the client's file has changed"


def lose_disk_of_learner(site: Installation, random: Random) -> None:
    name, said = join(site)
    site.patiently(advised(said, "graven member add"))
    replace_disk(site, name, random)
    assert re.search(rf"(?m)^{name} .* learner ", site.patiently("graven member list")), f"{name} is no learner"

    site.patiently(f"graven member remove {name}")
    retire(site, name)


def follow_advice(site: Installation, code: str, name: str, start: str) -> None:
    def said() -> str:
        found = [finding for finding in site.findings() if (finding["code"], finding["node"]) == (code, name)]
        return " ".join(finding["what"] + finding["do"] for finding in found)

    site.patiently(advised(wait_for(f"doctor to report {code} for {name}", said, 60), start).replace("DIR", "cluster"))


def move(site: Installation, random: Random) -> None:
    moved = random.choice((site.names, [random.choice(site.names)]))
    site.stop(*moved)
    files = " ".join(f"hosts/{name}/*.toml" for name in moved)
    for name in moved:
        site.must(f"sed -i 's/\"{site.host(name)}:/\"{site.new_host()}:/' {files} cluster/client.toml")
    for name in moved:
        site.start(name)

    for name in moved:
        follow_advice(site, "certificate", name, "graven certs")
        site.deliver_certificate(name)


def advertise_kafka(site: Installation, random: Random) -> None:
    name = random.choice(site.names)
    site.stop(name)
    file = Path(f"hosts/{name}/graven.toml")
    others = re.sub(r"(?m)^kafka = .*\n", "", file.read_text())
    file.write_text(re.sub(r"\[(listen|advertise)]\n", rf'\g<0>kafka = "{site.new_host()}:5473"\n', others))
    site.start(name)

    follow_advice(site, "certificate", name, "graven certs")
    site.deliver_certificate(name)


def renew(site: Installation, random: Random) -> None:
    name = random.choice([*site.names, "admin"])
    site.must(f"graven certs renew {name} --dir cluster {'--request' if site.authority else ''}")
    if name == "admin":
        site.sign("cluster/client")
    else:
        site.deliver_certificate(name)


def authority_step(site: Installation, line: str) -> str:
    said = site.patiently(line)
    for name in site.names:
        site.deliver(name, "cluster/ca.crt")
    return said


def change_authority(site: Installation, random: Random) -> None:
    second = site.new_authority() if random.random() < 0.5 else None
    option = f"--authority {second}.crt" if second else ""
    said = authority_step(site, f"graven certs authority --renew --dir cluster {option}")
    if random.random() < 0.4:
        authority_step(site, "graven certs authority --cancel --dir cluster")
        return

    said = site.patiently(advised(said, "graven certs authority --switch"))
    site.authority = second
    site.sign("cluster/client")
    finish_authority(site, said)


def finish_authority(site: Installation, said: str) -> None:
    """Follows the output of `certs authority --switch`."""
    for name in site.names:
        if not site.authority:
            site.must(advised(said, rf"graven certs \w+ {name} "))
        site.deliver_certificate(name)
    authority_step(site, advised(said, "graven certs authority --retire"))


def lose_administrators_directory(site: Installation, _random: Random) -> None:
    collect, create, switch = blocks("install/certificates.md", "Lost administrator's directory")
    numbers = " ".join(name[1:] for name in site.names)
    site.must("rm -r cluster")
    site.type(collect.replace("1 2 3", numbers).replace("n1/", f"{site.names[0]}/"))

    if site.authority:
        site.must("graven certs client admin --role admin --dir cluster --request")
        site.sign("cluster/client-admin/client")
        site.must("mv cluster/client-admin/* cluster; rmdir cluster/client-admin")
    else:
        site.type(create.replace("1 2 3", numbers))
        finish_authority(site, site.type(switch))


def back_up_to_new_disk(site: Installation, _random: Random) -> None:
    site.patiently("rm -r nightly; mkdir -p nightly/lost+found; graven backup nightly")
    site.must("graven backup --verify nightly")


def go_back_to_cold_copy(site: Installation, random: Random) -> None:
    site.stop(*site.names)
    site.must("cp -a hosts cold")
    acknowledged = site.acknowledged
    for name in site.names:
        site.start(name)
    site.append(random.choice((1, 400)))
    site.patiently("graven backup --update nightly")

    site.stop(*site.names)
    site.must("rm -r hosts; mv cold hosts")
    site.acknowledged = acknowledged
    for name in site.names:
        site.must(f"graven recover --config hosts/{name}/graven.toml --cold-copy --keep-tokens")
    for name in site.names:
        site.start(name)

    site.append(random.choice((1, 400)))
    updated = site.run("graven backup --update nightly --timeout 30s")
    assert updated.returncode == 4 and "new backup" in updated.stderr, updated.stderr
    site.must("rm -r nightly")


def recover(site: Installation, random: Random) -> None:
    recover_from(site, random.choice(site.names))


def recover_from(site: Installation, name: str) -> None:
    site.close()
    site.must("rm -r " + " ".join(f"hosts/{lost}" for lost in site.names if lost != name))
    options = f"--config hosts/{name}/graven.toml --keep-tokens {site.authority_option()}"
    site.must(advised(site.run(f"graven recover {options}").stderr, "graven recover"))

    # The new authority goes to the administrator, with the survivor's certificate for its renewal.
    site.sign(f"hosts/{name}/node")
    site.must(f"rm -r cluster outdated nightly; mv hosts/{name}/recovered-* cluster")
    site.must(f"cp hosts/{name}/node.crt cluster/{name}; chown --reference hosts/{name} hosts/{name}/node.crt")
    site.sign("cluster/client")
    site.must("cp -a cluster outdated")
    site.names = [name]
    site.start(name)
    for _ in range(2):
        grow(site)


def archive(site: Installation, _random: Random) -> None:
    site.append(600)
    site.patiently("graven archive now")


def shorten_log(site: Installation, random: Random) -> None:
    """Lets all nodes delete their first segments."""
    archive(site, random)
    site.append(600)
    # Nodes keep their log for some seconds after a backup.
    wait_for("a trimmed log", lambda: not any(Path(f"hosts/{name}/data/{1:016x}.seg").exists() for name in site.names))


def lose_checkpoints(site: Installation, random: Random) -> None:
    shorten_log(site, random)
    names = random.sample(site.names, random.randint(1, len(site.names)))
    for name in names:
        site.must(f"rm -f hosts/{name}/data/checkpoint-*")
    if len(names) < len(site.names):
        site.patiently("rm -r new-backup; graven backup new-backup")

    if site.run(f"rm -r new-backup; graven backup new-backup --node {names[0]} --timeout 3s").returncode == 0:
        site.patiently("graven archive now")
    else:
        follow_advice(site, "no_checkpoint", names[0], "graven")
