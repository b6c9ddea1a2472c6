"""Consumer groups where they meet restricted callers, size limits and a change of the leader."""

import json
import ssl
import urllib.request
from typing import Any

import wire
from admin import verify_rights
from harness import STEADY, Test, equal
from records import suppressed
from transactions import verify_foreign_ids
from wire import one, only

UNKNOWN_MEMBER, FORBIDDEN, NOT_EMPTY, FENCED = 25, 30, 68, 82


def connect(test: Test, token: str) -> wire.Connection:
    """Logs in at the coordinator, once that has loaded the groups."""

    def attempt() -> wire.Connection | None:
        tls = ssl.create_default_context(cafile=test.cluster.dir / "ca.crt")
        connection = wire.Connection(f"127.0.0.1:{test.cluster.port(test.cluster.leader()) + 3}", tls)
        connection.call("SaslHandshake", mechanism="PLAIN")
        connection.call("SaslAuthenticate", data=f"\0any\0{token}".encode())
        return connection if connection.call("OffsetFetch", group="any")["error"] == 0 else None

    return test.wait("the coordinator", lambda: suppressed(attempt))


def described_groups(test: Test, token: str, topic: str) -> dict[str, tuple[str, int]]:
    """The state and the number of members of a topic's groups, by name."""
    url = f"https://127.0.0.1:{test.cluster.port('n1') + 2}/v1/streams/{topic}"
    tls = ssl.create_default_context(cafile=test.cluster.dir / "ca.crt")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    with opener.open(urllib.request.Request(url, headers={"authorization": f"Bearer {token}"})) as response:
        return {it["name"]: (it["state"], it["members"]) for it in json.load(response)["groups"]}


class Member:
    """A static member. Creating it sends its JoinGroup."""

    def __init__(self, test: Test, token: str, group: str, instance: str, topics: list[str], padding: int = 0) -> None:
        self.token, self.connection = token, connect(test, token)
        self.claim: dict[str, Any] = {"group": group, "instance": instance}
        protocols = [{"name": "range", "data": b"\0\0" + wire.encode(["s"], topics) + bytes(padding)}]
        self.offer = {"type": "consumer", "protocols": protocols, "session_timeout": 600_000}
        self.send_join()

    def send_join(self) -> None:
        self.ticket = self.connection.send("JoinGroup", **self.claim, **self.offer)

    def joined(self) -> int:
        answer = self.connection.receive(self.ticket)
        self.claim |= {"member": answer["member"], "generation": answer["generation"]}
        return answer["error"]

    def settle(self) -> None:
        """Completes the rebalance of a group in which this is the only member."""
        equal((self.joined(), self.connection.call("SyncGroup", **self.claim)["error"]), (0, 0), f"{self.claim}")


def check_groups(test: Test) -> None:
    test.connect(needs_graven=True, tls=True, settings=[*STEADY, "limits.port_threads=3"])
    cluster = test.cluster
    admin, shop, mail, rival = (
        cluster.graven("certs", "token", *arguments.split())[0]
        for arguments in (
            "operator --role admin",
            "shop --role append --only sh*",
            "mail --role admin --only m*",
            "rival --role append --only shop",
        )
    )
    for topic in ("shop", "mail"):
        cluster.graven("stream", "create", topic)

    def commit(token: str, topic: str) -> int:
        return only(connect(test, token).call("OffsetCommit", group="app", topics=one(topic)))["error"]

    def members(token: str, group: str = "app") -> int:
        return len(connect(test, token).call("DescribeGroups", groups=[group])["groups"][0]["members"])

    def delete(token: str) -> int:
        return connect(test, token).call("DeleteGroups", groups=["app"])["groups"][0]["error"]

    listed = connect(test, shop).call("Metadata", topics=None)["topics"]
    equal([topic["name"] for topic in listed], ["shop"], "the topics under a wildcard")
    verify_rights(test, connect(test, shop), own="shop", foreign="mail")
    verify_foreign_ids(connect(test, shop), connect(test, rival), own="shop", foreign="mail")
    equal([commit(shop, "shop"), commit(mail, "mail")], [0, 0], "commits of two teams under one name")
    mailer = Member(test, mail, "app", "pod", ["mail", "shop"])
    test.wait("the first team", lambda: members(mail))
    seller = Member(test, shop, "app", "pod", ["shop"])
    wide = Member(test, admin, "wide", "pod", ["shop"], padding=2_500_000)
    leaver = Member(test, admin, "left", "pod", ["shop"])
    for member in (mailer, seller, wide, leaver):
        member.settle()
    wide.send_join()
    wide.settle()
    equal([members(token) for token in (shop, mail, rival, admin)], [1, 1, 0, 2], "the members that each caller sees")
    described = [described_groups(test, token, "shop") for token in (shop, rival, admin)]
    equal([it["app"] for it in described], [("Stable", 1), ("Empty", 0), ("Stable", 2)], "the group in a description")
    equal(described[2].get("left"), ("Stable", 1), "a group without a commit in a description")
    for token in (rival, admin):
        equal(Member(test, token, "app", "new", ["shop"]).joined(), FORBIDDEN, "a second team in one topic")
    equal([commit(rival, "shop"), commit(admin, "shop")], [FORBIDDEN, UNKNOWN_MEMBER], "commits in a consumed topic")
    left = connect(test, rival).call("LeaveGroup", group="app", members=[{"member": "", "instance": "pod"}])
    equal(left["members"][0]["error"], UNKNOWN_MEMBER, "the removal of another team's member")

    restarted = Member(test, shop, "app", "pod", ["shop"])
    restarted.settle()
    equal(leaver.connection.call("LeaveGroup", group="left", members=[leaver.claim])["error"], 0, "LeaveGroup")
    test.maybe_kill_leader()
    beats = [connect(test, it.token).call("Heartbeat", **it.claim) for it in (restarted, seller, mailer, wide, leaver)]
    equal([beat["error"] for beat in beats], [0, FENCED, 0, 0, UNKNOWN_MEMBER], "heartbeats at the next leader")

    equal(delete(mail), NOT_EMPTY, "DeleteGroups of a team with members")
    connect(test, admin).call("LeaveGroup", group="app", members=[mailer.claim | {"instance": None}])
    equal([delete(mail), commit(mail, "mail"), members(shop)], [0, 0, 1], "a team without members beside another")
    equal(only(connect(test, shop).call("OffsetFetch", group="app", topics=None))["offset"], 0, "the other's offset")
