//! The requests that the Kafka port understands, with their versions.

use std::ops::RangeInclusive;

use super::errors::Code;
use super::wire::{Decoded, Malformed, Reader, Writer};

/// A kind of Kafka request. Each variant's value is its API key in Kafka's protocol.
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
    AddPartitionsToTxn = 24,
    AddOffsetsToTxn = 25,
    EndTxn = 26,
    TxnOffsetCommit = 28,
    DescribeAcls = 29,
    DescribeConfigs = 32,
    AlterConfigs = 33,
    DescribeLogDirs = 35,
    SaslAuthenticate = 36,
    CreatePartitions = 37,
    DeleteGroups = 42,
    IncrementalAlterConfigs = 44,
    ListPartitionReassignments = 46,
    OffsetDelete = 47,
    DescribeClientQuotas = 48,
    DescribeUserScramCredentials = 50,
    DescribeQuorum = 55,
    DescribeCluster = 60,
    DescribeProducers = 61,
    ListTransactions = 66,
}

impl Api {
    /// Whether the request may access the members of consumer groups. Such requests are serialised
    /// with each other, while all other requests run concurrently on any thread.
    pub(crate) fn may_use_groups(self) -> bool {
        !matches!(self, Api::Produce | Api::Fetch | Api::ListOffsets | Api::Metadata | Api::Versions)
            && !matches!(self, Api::DescribeLogDirs | Api::DescribeProducers)
    }
}

/// A kind of Kafka request, the range of its versions that this port serves, and its first version
/// that uses the flexible encoding.
type Served = (Api, RangeInclusive<i16>, i16);

const NEVER: i16 = i16::MAX;

const VERSIONS: &[Served] = &[
    (Api::Produce, 3..=9, 9),
    (Api::Fetch, 4..=13, 12),
    (Api::ListOffsets, 1..=7, 6),
    (Api::Metadata, 0..=12, 9),
    (Api::OffsetCommit, 2..=8, 8),
    (Api::OffsetFetch, 1..=8, 6),
    (Api::FindCoordinator, 0..=4, 3),
    (Api::JoinGroup, 0..=9, 6),
    (Api::Heartbeat, 0..=4, 4),
    (Api::LeaveGroup, 0..=5, 4),
    (Api::SyncGroup, 0..=5, 4),
    (Api::DescribeGroups, 0..=5, 5),
    (Api::ListGroups, 0..=5, 3),
    (Api::SaslHandshake, 0..=1, NEVER),
    (Api::Versions, 0..=3, 3),
    (Api::CreateTopics, 2..=7, 5),
    (Api::DeleteTopics, 1..=6, 4),
    (Api::DeleteRecords, 0..=2, 2),
    (Api::InitProducerId, 0..=4, 2),
    // Later versions of these four transaction APIs would make clients use the protocol of KIP-890.
    (Api::AddPartitionsToTxn, 0..=2, NEVER),
    (Api::AddOffsetsToTxn, 0..=2, NEVER),
    (Api::EndTxn, 0..=2, NEVER),
    (Api::TxnOffsetCommit, 0..=3, 3),
    (Api::DescribeConfigs, 1..=4, 4),
    (Api::SaslAuthenticate, 0..=2, 2),
    (Api::CreatePartitions, 0..=2, 2),
    (Api::DeleteGroups, 0..=2, 2),
    (Api::IncrementalAlterConfigs, 0..=1, 1),
    (Api::OffsetDelete, 0..=0, NEVER),
    (Api::AlterConfigs, 0..=2, 2),
    (Api::DescribeCluster, 0..=1, 0),
    (Api::DescribeQuorum, 0..=1, 0),
    (Api::DescribeLogDirs, 1..=4, 2),
    (Api::DescribeProducers, 0..=0, 0),
    (Api::ListPartitionReassignments, 0..=0, 0),
    (Api::DescribeAcls, 1..=3, 2),
    (Api::DescribeClientQuotas, 0..=1, 1),
    (Api::DescribeUserScramCredentials, 0..=0, 0),
    (Api::ListTransactions, 0..=1, 0),
];

/// A Kafka request whose header has been decoded, together with the writer of its response.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    pub(crate) api: Api,
    pub(crate) client_id: &'a str,
    pub(crate) from: Reader<'a>,
    pub(crate) to: Writer,
}

impl Request<'_> {
    /// Decodes a request's header. Fails for an unknown API or version, except for an unknown
    /// version of `ApiVersions`, which gets an answer.
    pub(crate) fn parse(frame: &[u8]) -> Decoded<Request<'_>> {
        let mut from = Reader::new(frame);
        let (key, version, correlation_id) = (from.i16()?, from.i16()?, from.i32()?);
        let is_served =
            |(api, versions, _): &&Served| *api as i16 == key && (versions.contains(&version) || *api == Api::Versions);
        let &(api, _, flexible_since) = VERSIONS.iter().find(is_served).ok_or(Malformed)?;
        let (client_id, mut to) = (from.nullable_string()?.unwrap_or_default(), Writer::new(version, correlation_id));
        from.version = version;
        // `ApiVersions` is an exception: its response header never uses the flexible encoding, and
        // its request body is not read.
        if version >= flexible_since && api != Api::Versions {
            from.begin_flexible()?;
            to.begin_flexible().no_tags();
        }
        Ok(Request { api, client_id, from, to })
    }
}

/// Answers `ApiVersions`. A client with a newer version gets an error in the encoding of version 0,
/// and asks again.
pub(crate) fn versions(to: &mut Writer) {
    fn range<'a>(to: &'a mut Writer, (api, versions, _): &Served) -> &'a mut Writer {
        // Advertise Produce from version 0, because librdkafka compresses batches only if that
        // version is listed. Kafka advertises version 0 for the same reason.
        to.i16(*api as i16).i16(if *api == Api::Produce { 0 } else { *versions.start() }).i16(*versions.end())
    }
    match to.version {
        0..=2 => to.i16(0).array(VERSIONS, range).throttle_since(1),
        3 => to.begin_flexible().i16(0).array(VERSIONS, range).throttle_since(1),
        _ => to
            .i16(Code::UnsupportedVersion as i16)
            .array(VERSIONS.iter().filter(|(api, ..)| *api == Api::Versions).collect::<Vec<_>>(), range),
    };
}
