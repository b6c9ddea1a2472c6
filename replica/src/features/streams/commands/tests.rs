use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind};
use graven_protocol::topics::{ChangeTopic, Settings};

use super::*;
use crate::features::work::table::StreamCursors;
use crate::tables::table::LogTable as _;

#[test]
fn the_last_quarter_of_the_streams_is_left_for_other_callers() {
    let [greedy, modest] = ["greedy", "modest"].map(|name| Submitter::new(name.into(), false));
    let create = |number: usize| {
        StreamCommand::Create(NewStream { name: number.to_string(), owner: greedy.owner, ..NewStream::default() })
    };
    let body = Body::from_chunks(vec![encode_commands(&Vec::from_iter((0..STREAMS_MAX / 4 * 3).map(create))).into()]);
    let spec = HeaderSpec { kind: Kind::COMMAND, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 1 };
    let crc = body.crc();
    let mut streams = Streams::default();
    streams.note(&Frame::seal(spec, Chain::START, body, crc)).expect("well formed");
    let validate = |by: &Submitter| Validator::new(&streams).validate(by, &create(STREAMS_MAX));
    let refused = format!("{:?}", validate(&greedy));
    assert!(refused.contains("greedy has used up its share of 6250 streams"), "{refused}");
    assert_eq!((validate(&modest), validate(&"admin".into())), (Ok(None), Ok(None)));
}

#[test]
fn a_caller_without_room_can_replace_the_settings_of_its_topic_but_not_add_to_them() {
    let by = Submitter::new("greedy".into(), false);
    let settings = |value: &str| Settings::from([("retention.ms".to_owned(), value.to_owned())]);
    let first = NewStream { name: "topic".to_owned(), owner: by.owner, ..NewStream::default() };
    let mut streams = Streams::default();
    let commands = topics::create(&streams, first, Topic { partitions: 1, settings: settings("900") });
    let body = Body::from_chunks(vec![encode_commands(&commands.expect("valid")).into()]);
    let spec = HeaderSpec { kind: Kind::COMMAND, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 1 };
    let crc = body.crc();
    streams.note(&Frame::seal(spec, Chain::START, body, crc)).expect("well formed");
    let id = streams.latest_named("topic").expect("created").info.id;
    let is_accepted = |value| {
        let mut validator = Validator { growth: STREAM_BYTES.limit, ..Validator::new(&streams) };
        let change = ChangeTopic { id, settings: Some(settings(value)), ..ChangeTopic::default() };
        let cursors = StreamCursors::default();
        validator
            .topic(&by, TopicCommand::Change(change), &mut GrowthBudget::new(&streams, &cursors), &mut Vec::new())
            .is_ok()
    };
    assert_eq!(["100", "1000"].map(is_accepted), [true, false]);
}
