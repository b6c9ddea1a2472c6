//! The stream table under appends, truncations, checkpoints and forks.

use graven_frame::{Body, Chain, Group, GroupBuilder, GroupHeaderSpec, HeaderSpec};
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::{STREAM_BIT, StreamAttributes, StreamHead, StreamSource};

use super::*;
use crate::shares::Owner;

fn entry(index: u64, base_offset: u64, groups: &[Group]) -> Frame {
    let body = Body::from_chunks(groups.iter().flat_map(|group| group.body().chunks().to_vec()).collect());
    let count = groups.iter().map(|group| group.header().count).sum();
    let spec = HeaderSpec { kind: Kind::Records, term: 1, index, base_offset, count, timestamp_ms: index };
    let crc = body.crc();
    Frame::seal(spec, Chain::START, body, crc)
}

fn group(id: u64, head: &StreamHead) -> Group {
    let mut builder = GroupBuilder::new();
    builder.push(&head.encode(), b"one").expect("small");
    builder.push(b"", b"two").expect("small");
    builder.finish(GroupHeaderSpec { fence: Some(id | STREAM_BIT), ..GroupHeaderSpec::default() })
}

fn create(name: &str) -> StreamCommand {
    StreamCommand::Create(NewStream { name: name.to_owned(), ..NewStream::default() })
}

fn control(index: u64, commands: &[StreamCommand]) -> Frame {
    let body = Body::from_chunks(vec![encode_commands(commands).into()]);
    let spec = HeaderSpec { kind: Kind::COMMAND, term: 1, index, base_offset: 0, count: 0, timestamp_ms: index };
    let crc = body.crc();
    Frame::seal(spec, Chain::START, body, crc)
}

fn named(name: &str) -> StreamHead {
    StreamHead { name: name.to_owned(), ..StreamHead::default() }
}

#[test]
fn groups_are_numbered_and_lead_to_each_other_on_leader_and_follower() {
    let (mut leader, mut follower) = (Streams::default(), Streams::default());
    for streams in [&mut leader, &mut follower] {
        streams.note(&control(1, &[create("a"), create("b"), create("a")])).expect("good");
    }
    assert_eq!((leader.latest_len(), leader.named("a")), (2, None));
    let mut places = vec![0];
    for number in 1..=20u64 {
        let (index, at) = (number + 1, number * 10);
        let placed = leader.lead_append(Index(index), &group(1, &named("a")), LogOffset(at));
        let (head, _) = StreamHead::decode(&placed.first_record().meta()).expect("a header");
        assert_eq!(head.number, 2 * (number - 1));
        assert_eq!(head.previous, places[number as usize - 1]);
        assert_eq!(head.jump, places[(number & (number - 1)) as usize]);
        assert_eq!(placed.crc(), placed.body().crc());
        let frame = entry(index, at, &[placed]);
        leader.note(&frame).expect("noted before");
        follower.note(&frame).expect("good");
        places.push(at + 1);
    }
    for streams in [&mut leader, &mut follower] {
        streams.pass(Index(21));
        assert_eq!(streams.named("a").map(|row| (row.info.next_offset, row.newest())), Some((40, LogPosition(201))));
    }
    assert_eq!(leader.section(), follower.section());
    assert_eq!(leader.take_changed(), Some(HashSet::from([1, 2])));
}

#[test]
fn what_a_truncation_takes_out_of_the_log_never_was() {
    let mut streams = Streams::default();
    streams.note(&control(1, &[create("a")])).expect("good");
    streams.pass(Index(1));
    let before = streams.section();
    let placed = streams.lead_append(Index(2), &group(1, &named("a")), LogOffset::ZERO);
    streams.note(&control(3, &[StreamCommand::Close { id: 1, producer: None }, create("b")])).expect("good");
    streams.note(&control(4, &[StreamCommand::Drop(1)])).expect("good");
    assert_eq!(streams.latest_named("a"), None);
    streams.undo_from(Index(4));
    assert!(streams.latest(1).is_some_and(|row| row.info.is_closed && row.info.next_offset == 2));
    streams.undo_from(Index(2));
    assert_eq!((streams.section(), streams.latest(1).map(|row| row.info.next_offset)), (before, Some(0)));
    assert_eq!((streams.latest_named("b"), streams.last_id()), (None, 1));
    streams.note(&entry(2, 0, &[placed])).expect("good");
    assert_eq!(streams.latest(1).map(|row| row.info.next_offset), Some(2));
}

#[test]
fn a_table_comes_back_from_its_bytes_and_from_no_others() {
    let mut streams = Streams::default();
    let attributes = StreamAttributes { ttl_seconds: Some(5), ..StreamAttributes::default() };
    let short = StreamCommand::Create(NewStream {
        name: "b".to_owned(),
        attributes,
        is_closed: true,
        retention: StreamRetention { keep: Keep::Forever, keep_bytes: Some(9) },
        owner: Owner::of("app"),
        source: None,
    });
    streams.note(&control(1, &[create("a"), short])).expect("good");
    let producer = Some(Producer { id: "p".to_owned(), epoch: 1, sequence: 0 });
    let head = StreamHead { producer, closes: true, order: "x".to_owned(), ..named("a") };
    streams.lead_append(Index(2), &group(1, &head), LogOffset::ZERO);
    streams.pass(Index(2));
    let (tag, bytes) = streams.section().expect("there is one");
    let mut again = Streams::default();
    again.read_section(&mut Fields::new(&bytes)).expect("whole");
    assert_eq!(again.section(), Some((tag, bytes.clone())));
    assert_eq!((again.ended(5_000), again.ended(5_001)), (vec![], vec![2]));
    for end in 0..bytes.len() {
        assert!(Streams::default().read_section(&mut Fields::new(&bytes[..end])).is_err(), "cut at {end}");
    }
}

#[test]
fn a_dropped_source_lasts_as_long_as_its_forks() {
    let mut streams = Streams::default();
    let fork = |name: &str, id| {
        let source = Some(StreamSource { id, offset: 1, bytes: 2, place: 1 });
        StreamCommand::Create(NewStream { name: name.to_owned(), source, ..NewStream::default() })
    };
    streams.note(&control(1, &[create("a")])).expect("good");
    streams.lead_append(Index(2), &group(1, &named("a")), LogOffset::ZERO);
    streams.note(&control(3, &[fork("b", 1), fork("c", 2), fork("d", 7)])).expect("good");
    assert_eq!(streams.latest_named("d"), None, "there is no stream 7");
    let forked = streams.latest_named("c").map(|row| (row.info.next_offset, row.newest(), row.sources().len()));
    assert_eq!(forked, Some((2, LogPosition(1), 2)));
    streams.note(&control(4, &[StreamCommand::Drop(1), StreamCommand::Drop(2), create("a")])).expect("good");
    assert!([1, 2].into_iter().all(|id| streams.latest(id).is_some_and(|row| row.info.is_dropped)));
    streams.pass(Index(4));
    let (tag, bytes) = streams.section().expect("there is one");
    let mut again = Streams::default();
    again.read_section(&mut Fields::new(&bytes)).expect("whole");
    assert_eq!(again.section(), Some((tag, bytes)));
    streams.note(&control(5, &[StreamCommand::Drop(3)])).expect("good");
    assert_eq!(streams.latest_len(), 0);
    streams.note(&control(6, &[create("a")])).expect("the name is free");
    assert_eq!(streams.latest_named("a").map(|row| row.info.id), Some(4));
}

#[test]
fn a_stamp_has_fixed_bytes_and_gives_its_nonce_to_one_stream() {
    assert_eq!(encode_commands(&[StreamCommand::Stamp(7)])[8..], [16, 7, 0, 0, 0, 0, 0, 0, 0]);

    let mut streams = Streams::default();
    streams.note(&control(5, &[StreamCommand::Stamp(7), create("own"), create("own/1")])).expect("good");
    streams.note(&control(6, &[create("older")])).expect("good");
    let row = |name| streams.latest_named(name).expect("created");
    assert_eq!(row("older").stamp, Stamp::default());

    for (name, golden) in [("own", [64, 5, 7]), ("own/1", [64, 5, 0])] {
        let mut bytes = Vec::new();
        row(name).encode(&mut bytes);
        assert!(bytes.ends_with(&golden), "{bytes:?}");
        assert_eq!(Stream::decode(&mut Fields::new(&bytes)).as_ref(), Some(&**row(name)));
    }
}
