//! Tests of the rules of a group.

use graven_replica::features::groups::stored::{decode, encode};

use super::*;

const ROOM: GrowthLimit = GrowthLimit { newcomer: 1 << 20, member: 1 << 20 };
const FULL: GrowthLimit = GrowthLimit { newcomer: 0, member: 0 };

fn member(id: &str, instance: Option<&str>) -> Member {
    let protocols = vec![Protocol { name: "range".to_owned(), metadata: id.as_bytes().to_vec() }];
    let instance = instance.map(str::to_owned);
    Member { id: id.to_owned(), instance, session_ms: 10_000, rebalance_ms: 60_000, protocols, ..Member::default() }
}

fn join(group: &mut Group, id: &str, instance: Option<&str>, now: u64) -> PendingResponse<Joined> {
    let is_new = group.members.iter().all(|member| member.id != id);
    group.join(member(id, instance), "consumer", is_new, ROOM, now).expect("a valid request")
}

fn write(group: &mut Group, written: Written, now: u64) {
    assert!(group.is_dirty());
    group.on_written(group.revision(), written, now);
}

fn claim(member: &str, generation: i32) -> Claim<'_> {
    Claim { generation, member, instance: None }
}

/// Builds a stable group with the static member `a` and the dynamic member `b`. Both got their
/// assignments for generation 1 at the time 4 s.
fn stable() -> Group {
    let mut group = Group { first_delay_ms: 3000, ..Group::default() };
    let mut a = join(&mut group, "a", Some("one"), 0);
    let _b = join(&mut group, "b", None, 1000);
    group.tick(3999);
    assert!(a.try_recv().is_err(), "a new member prolongs the first rebalance");
    group.tick(4000);
    assert_eq!(a.try_recv().expect("answered").map(|joined| (joined.generation, joined.members.len())), Ok((1, 2)));
    let mut b = group.sync(claim("b", 1), &HashMap::new(), ROOM, 4000).expect("a member");
    let earlier = group.revision();
    group.sync(claim("a", 1), &HashMap::from([("a", &b"0"[..]), ("b", b"1")]), ROOM, 4000).expect("a member");
    group.on_written(earlier, Written::Stored, 4000);
    assert!(b.try_recv().is_err(), "the assignments are not in the log");
    write(&mut group, Written::Stored, 4000);
    assert_eq!(b.try_recv(), Ok(Ok(b"1".to_vec())));
    group
}

#[test]
fn a_stored_group_continues_its_generation() {
    let stored = encode(&[stable().to_stored(Detail::Whole)]).expect("small");
    let expected =
        b"\0\0\x02\x08consumer\x05range\x02\x01a\x01\x03one\0\0\xfb\x10\x27\xfb\x60\xea\x01\x05range\x01a\x010\0\
                     \x01b\0\0\0\xfb\x10\x27\xfb\x60\xea\x01\x05range\x01b\x011\0";
    assert_eq!(stored, expected);
    let mut group = Group::resume(decode(&stored).expect("valid").remove(0), 50_000);
    group.tick(59_000);
    assert_eq!(group.check_commit(claim("b", 1), 59_000), Ok(()));
    assert_eq!(group.check_commit(claim("b", 0), 59_000), Err(Code::IllegalGeneration));
    assert_eq!(group.check_commit(claim("", -1), 59_000), Err(Code::UnknownMemberId));
}

#[test]
fn the_next_leader_knows_that_a_member_has_left() {
    let mut group = stable();
    group.leave(claim("a", 1), 5000).expect("a member");
    assert!(group.flushed().try_recv().is_err(), "the answer waits for the log");
    let mut group = Group::resume(group.to_stored(Detail::Whole), 6000);
    assert_eq!(group.heartbeat(claim("b", 1), 6000), Err(Code::RebalanceInProgress));
    let joined = join(&mut group, "b", None, 6000).try_recv().expect("answered").expect("joined");
    assert_eq!((joined.generation, joined.members.len()), (2, 1));
}

#[test]
fn dead_members_are_removed_although_no_leader_lasts_as_long_as_their_sessions() {
    let mut group = stable();
    for term in 0..3 {
        group = Group::resume(group.to_stored(Detail::Whole), 0);
        let mut joined = join(&mut group, &format!("c{term}"), None, 0);
        group.tick(4500);
        let members = joined.try_recv().ok().map(|joined| joined.expect("joined").members.len());
        assert_eq!(members, (term == 2).then_some(1));
        assert!(term == 2 || group.is_dirty());
    }
}

#[test]
fn a_silent_member_is_removed_and_the_last_one_leaves_an_empty_group() {
    let mut group = stable();
    group.heartbeat(claim("b", 1), 13_000).expect("a member");
    group.tick(14_000);
    assert_eq!(group.heartbeat(claim("a", 1), 14_000), Err(Code::UnknownMemberId));
    assert_eq!(group.heartbeat(claim("b", 1), 14_000), Err(Code::RebalanceInProgress));
    assert_eq!(group.check_commit(claim("b", 1), 14_000), Ok(()), "members commit before they join again");
    let joined = join(&mut group, "b", None, 14_000).try_recv().expect("answered").expect("joined");
    assert_eq!((joined.generation, &*joined.leader), (2, "b"));
    group.leave(claim("b", 2), 15_000).expect("a member");
    write(&mut group, Written::Refused, 15_000);
    assert!(!group.is_idle() && !group.is_dirty(), "a refused write is repeated, but not at once");
    group.tick(15_000 + WRITE_AGAIN_MS);
    write(&mut group, Written::Stored, 20_000);
    assert!(group.is_idle());
}

#[test]
fn a_member_that_only_sends_heartbeats_cannot_hold_up_a_rebalance() {
    let mut group = stable();
    let mut c = join(&mut group, "c", None, 5000);
    let _a = join(&mut group, "a", Some("one"), 5000);
    for now in (5000..=65_000).step_by(5000) {
        assert!(c.try_recv().is_err());
        assert_eq!(group.heartbeat(claim("b", 1), now), Err(Code::RebalanceInProgress));
        group.tick(now);
    }
    assert_eq!((c.try_recv().expect("answered").map(|it| it.generation), group.members.len()), (Ok(2), 2));
}

#[test]
fn a_restarted_static_member_keeps_its_assignment_and_fences_its_predecessor() {
    let mut group = stable();
    let joined = join(&mut group, "a2", Some("one"), 5000).try_recv().expect("answered").expect("joined");
    assert_eq!((joined.generation, &*joined.leader, joined.members.len()), (1, "a2", 2));
    assert_eq!(joined.predecessor.as_deref(), Some("a"));
    let mut flushed = group.flushed();
    assert!(flushed.try_recv().is_err(), "the answer waits for the log");
    write(&mut group, Written::Stored, 5000);
    let mut assigned = group.sync(claim("a2", 1), &HashMap::new(), ROOM, 5000).expect("a member");
    assert_eq!((flushed.try_recv(), assigned.try_recv()), (Ok(Ok(())), Ok(Ok(b"0".to_vec()))));
    assert_eq!(group.heartbeat(Claim { instance: Some("one"), ..claim("a", 1) }, 5000), Err(Code::FencedInstanceId));
}

#[test]
fn a_restarted_static_leader_rebalances_if_the_subscriptions_were_not_stored() {
    let mut group = Group::resume(stable().to_stored(Detail::Assignments), 5000);
    assert!(join(&mut group, "a2", Some("one"), 5000).try_recv().is_err());
    assert_eq!(group.heartbeat(claim("b", 1), 5000), Err(Code::RebalanceInProgress));
}

#[test]
fn only_an_earlier_process_of_a_static_member_is_fenced() {
    let [earlier, stored, later] = [(1, 900), (2, 50), (2, 51)].map(|(term, now)| member_id("pod.0", term, now));
    let mut group = stable();
    join(&mut group, &stored, Some("one"), 5000);
    let mut beat = |member, instance| group.heartbeat(Claim { generation: 1, member, instance }, 5000);
    assert_eq!(beat(&earlier, Some("one")), Err(Code::FencedInstanceId));
    assert_eq!(beat(&later, Some("one")), Err(Code::UnknownMemberId));
    assert_eq!(beat(&stored, Some("two")), Err(Code::UnknownMemberId), "the instance is not its own");
}

#[test]
fn an_absent_static_member_outlasts_a_rebalance_but_does_not_lead_it() {
    let mut group = stable();
    group.members[0].session_ms = 100_000;
    let mut b = join(&mut group, "b", None, 5000);
    let _c = join(&mut group, "c", None, 5000);
    assert!(b.try_recv().is_ok(), "no rebalance had begun");
    let mut b = join(&mut group, "b", None, 5000);
    group.tick(65_000);
    let joined = b.try_recv().expect("answered").expect("joined");
    assert_eq!((&*joined.leader, joined.members.len()), ("b", 3));
    group.tick(104_000);
    assert!(group.instance(Some("one")).is_none(), "its session is over");
}

#[test]
fn a_restart_that_changes_the_elected_protocol_rebalances() {
    let mut group = stable();
    group.leave(claim("b", 1), 5000).expect("a member");
    join(&mut group, "a", Some("one"), 5000);
    group.sync(claim("a", 2), &HashMap::new(), ROOM, 5000).expect("a member");
    write(&mut group, Written::Stored, 5000);
    let mut restarted = member("a2", Some("one"));
    restarted.protocols.insert(0, Protocol { name: "sticky".to_owned(), metadata: Vec::new() });
    let mut joined = group.join(restarted, "consumer", true, ROOM, 5000).expect("valid");
    assert_eq!(joined.try_recv().expect("answered").map(|it| (it.generation, it.protocol)), Ok((3, "sticky".into())));
    assert!(group.is_dirty() && group.to_stored(Detail::Whole).protocol.is_empty(), "nothing is assigned yet");
}

#[test]
fn a_full_group_refuses_only_newcomers() {
    let mut group = stable();
    let mut join = |id, instance, is_new| group.join(member(id, instance), "consumer", is_new, FULL, 5000).map(drop);
    assert_eq!(join("c", None, true), Err(Code::GroupMaxSizeReached));
    assert_eq!([join("x", Some("one"), true), join("x", Some("one"), false), join("b", None, false)], [Ok(()); 3]);
    let mut sync = |share| group.sync(claim("x", 2), &HashMap::from([("b", share)]), FULL, 5000).map(drop);
    assert_eq!((sync(&b"012"[..]), sync(b"01")), (Err(Code::GroupMaxSizeReached), Ok(())));
}

#[test]
fn retention_finds_the_subscriptions_in_a_stored_group() {
    let mut group = stable();
    group.members[1].protocols[0].metadata = b"\0\x01\0\0\0\x01\0\x06orders\xff\xff\xff\xff".to_vec();
    let groups = [stable(), group].map(|group| group.to_stored(Detail::Whole));
    for members in [encode(&groups[1..]), encode(&groups)] {
        let mut stored = graven_replica::features::groups::table::ConsumerGroup::default();
        stored.members = members.expect("small");
        assert_eq!(stored.subscriptions(), ["orders"]);
    }
}
