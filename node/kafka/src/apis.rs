//! The requests that the port understands, with their versions.
//!
//! The versions end before Kafka's "flexible" encodings, leader epochs and topic ids. Every client
//! negotiates into this range.

use std::ops::RangeInclusive;

use super::errors::Code;
use super::wire::{Decoded, Malformed, Reader, Writer};

/// A kind of request, with its key in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i16)]
pub(crate) enum Api {
    Produce = 0,
    Fetch = 1,
    ListOffsets = 2,
    Metadata = 3,
    OffsetCommit = 8,
    OffsetFetch = 9,
    FindCoordinator = 10,
    JoinGroup = 11,
    Heartbeat = 12,
    LeaveGroup = 13,
    SyncGroup = 14,
    DescribeGroups = 15,
    ListGroups = 16,
    SaslHandshake = 17,
    Versions = 18,
    CreateTopics = 19,
    DeleteTopics = 20,
    DeleteRecords = 21,
    InitProducerId = 22,
    DescribeConfigs = 32,
    SaslAuthenticate = 36,
    CreatePartitions = 37,
    DeleteGroups = 42,
    IncrementalAlterConfigs = 44,
    OffsetDelete = 47,
}

impl Api {
    /// Whether the request may use the members of groups. The others run on any thread at once.
    pub(crate) fn may_use_groups(self) -> bool {
        !matches!(self, Api::Produce | Api::Fetch | Api::ListOffsets | Api::Metadata | Api::Versions)
    }
}

const VERSIONS: [(Api, RangeInclusive<i16>); 25] = [
    (Api::Produce, 3..=8),
    (Api::Fetch, 4..=11),
    (Api::ListOffsets, 1..=5),
    (Api::Metadata, 0..=8),
    (Api::OffsetCommit, 2..=7),
    (Api::OffsetFetch, 1..=5),
    (Api::FindCoordinator, 0..=2),
    (Api::JoinGroup, 0..=5),
    (Api::Heartbeat, 0..=3),
    (Api::LeaveGroup, 0..=3),
    (Api::SyncGroup, 0..=3),
    (Api::DescribeGroups, 0..=4),
    (Api::ListGroups, 0..=2),
    (Api::SaslHandshake, 0..=1),
    (Api::Versions, 0..=3),
    (Api::CreateTopics, 2..=4),
    (Api::DeleteTopics, 1..=3),
    (Api::DeleteRecords, 0..=1),
    (Api::InitProducerId, 0..=1),
    (Api::DescribeConfigs, 1..=3),
    (Api::SaslAuthenticate, 0..=1),
    (Api::CreatePartitions, 0..=1),
    (Api::DeleteGroups, 0..=1),
    (Api::IncrementalAlterConfigs, 0..=0),
    (Api::OffsetDelete, 0..=0),
];

/// A request whose header is decoded, and the beginning of its response.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    pub(crate) api: Api,
    pub(crate) client_id: &'a str,
    pub(crate) from: Reader<'a>,
    pub(crate) to: Writer,
}

impl Request<'_> {
    /// Fails for unknown requests and versions, except for those of `ApiVersions`, which get an
    /// answer.
    pub(crate) fn parse(frame: &[u8]) -> Decoded<Request<'_>> {
        let mut from = Reader::new(frame);
        let (key, version, correlation_id) = (from.i16()?, from.i16()?, from.i32()?);
        let is_served = |(api, versions): &&(Api, RangeInclusive<i16>)| {
            *api as i16 == key && (versions.contains(&version) || *api == Api::Versions)
        };
        let (api, _) = VERSIONS.iter().find(is_served).ok_or(Malformed)?;
        let client_id = from.nullable_string()?.unwrap_or_default();
        from.version = version;
        Ok(Request { api: *api, client_id, from, to: Writer::new(version, correlation_id) })
    }
}

/// Answers `ApiVersions`. A client with a newer version gets an error in the encoding of version 0,
/// and asks again.
pub(crate) fn versions(to: &mut Writer) {
    fn range<'a>(to: &'a mut Writer, (api, versions): &(Api, RangeInclusive<i16>)) -> &'a mut Writer {
        // librdkafka compresses only if Produce is listed from version 0, so Kafka lists it too.
        to.i16(*api as i16).i16(if *api == Api::Produce { 0 } else { *versions.start() }).i16(*versions.end())
    }
    match to.version {
        0..=2 => to.i16(0).array(&VERSIONS, range).throttle_since(1),
        // The flexible encoding: a length plus one, and a count of tagged fields after each
        // structure.
        3 => VERSIONS.iter().fold(to.i16(0).i8(VERSIONS.len() as i8 + 1), |to, api| range(to, api).i8(0)).i32(0).i8(0),
        _ => to
            .i16(Code::UnsupportedVersion as i16)
            .array(VERSIONS.iter().filter(|(api, _)| *api == Api::Versions).collect::<Vec<_>>(), range),
    };
}
