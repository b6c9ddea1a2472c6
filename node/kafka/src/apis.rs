//! The requests that the Kafka port understands, with their versions.

use std::io;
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

/// The versions of one kind of request that this port serves.
struct Served {
    api: Api,
    versions: RangeInclusive<i16>,
    /// The first version that uses the flexible encoding.
    flexible_since: i16,
}

const NEVER: i16 = i16::MAX;

const VERSIONS: &[Served] = &[
    Served { api: Api::Produce, versions: 3..=9, flexible_since: 9 },
    Served { api: Api::Fetch, versions: 4..=13, flexible_since: 12 },
    Served { api: Api::ListOffsets, versions: 1..=7, flexible_since: 6 },
    Served { api: Api::Metadata, versions: 0..=12, flexible_since: 9 },
    Served { api: Api::OffsetCommit, versions: 2..=8, flexible_since: 8 },
    Served { api: Api::OffsetFetch, versions: 1..=8, flexible_since: 6 },
    Served { api: Api::FindCoordinator, versions: 0..=4, flexible_since: 3 },
    Served { api: Api::JoinGroup, versions: 0..=9, flexible_since: 6 },
    Served { api: Api::Heartbeat, versions: 0..=4, flexible_since: 4 },
    Served { api: Api::LeaveGroup, versions: 0..=5, flexible_since: 4 },
    Served { api: Api::SyncGroup, versions: 0..=5, flexible_since: 4 },
    Served { api: Api::DescribeGroups, versions: 0..=5, flexible_since: 5 },
    Served { api: Api::ListGroups, versions: 0..=5, flexible_since: 3 },
    Served { api: Api::SaslHandshake, versions: 0..=1, flexible_since: NEVER },
    Served { api: Api::Versions, versions: 0..=3, flexible_since: 3 },
    Served { api: Api::CreateTopics, versions: 2..=7, flexible_since: 5 },
    Served { api: Api::DeleteTopics, versions: 1..=6, flexible_since: 4 },
    Served { api: Api::DeleteRecords, versions: 0..=2, flexible_since: 2 },
    Served { api: Api::InitProducerId, versions: 0..=4, flexible_since: 2 },
    // Later versions of these four transaction APIs would make clients use the protocol of KIP-890.
    Served { api: Api::AddPartitionsToTxn, versions: 0..=2, flexible_since: NEVER },
    Served { api: Api::AddOffsetsToTxn, versions: 0..=2, flexible_since: NEVER },
    Served { api: Api::EndTxn, versions: 0..=2, flexible_since: NEVER },
    Served { api: Api::TxnOffsetCommit, versions: 0..=3, flexible_since: 3 },
    Served { api: Api::DescribeConfigs, versions: 1..=4, flexible_since: 4 },
    Served { api: Api::SaslAuthenticate, versions: 0..=2, flexible_since: 2 },
    Served { api: Api::CreatePartitions, versions: 0..=2, flexible_since: 2 },
    Served { api: Api::DeleteGroups, versions: 0..=2, flexible_since: 2 },
    Served { api: Api::IncrementalAlterConfigs, versions: 0..=1, flexible_since: 1 },
    Served { api: Api::OffsetDelete, versions: 0..=0, flexible_since: NEVER },
    Served { api: Api::AlterConfigs, versions: 0..=2, flexible_since: 2 },
    Served { api: Api::DescribeCluster, versions: 0..=1, flexible_since: 0 },
    Served { api: Api::DescribeQuorum, versions: 0..=1, flexible_since: 0 },
    Served { api: Api::DescribeLogDirs, versions: 1..=4, flexible_since: 2 },
    Served { api: Api::DescribeProducers, versions: 0..=0, flexible_since: 0 },
    Served { api: Api::ListPartitionReassignments, versions: 0..=0, flexible_since: 0 },
    Served { api: Api::DescribeAcls, versions: 1..=3, flexible_since: 2 },
    Served { api: Api::DescribeClientQuotas, versions: 0..=1, flexible_since: 1 },
    Served { api: Api::DescribeUserScramCredentials, versions: 0..=0, flexible_since: 0 },
    Served { api: Api::ListTransactions, versions: 0..=1, flexible_since: 0 },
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
        let key = from.i16()?;
        let version = from.i16()?;
        let correlation_id = from.i32()?;

        let is_served = |Served { api, versions, .. }: &&Served| {
            *api as i16 == key && (versions.contains(&version) || *api == Api::Versions)
        };
        let &Served { api, flexible_since, .. } = VERSIONS.iter().find(is_served).ok_or(Malformed)?;

        let client_id = from.nullable_string()?.unwrap_or_default();
        let mut to = Writer::new(version, correlation_id);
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

/// The error for a request whose header [`Request::parse`] has refused. It names the request and
/// its version, because the client gets no answer.
pub(crate) fn unsupported(frame: &[u8]) -> io::Error {
    let mut from = Reader::new(frame);
    let (Ok(key), Ok(version)) = (from.i16(), from.i16()) else { return Malformed.into() };

    let why = match VERSIONS.iter().find(|served| served.api as i16 == key) {
        None => format!("the request with the API key {key} is not supported"),
        Some(Served { versions, .. }) if versions.contains(&version) => return Malformed.into(),
        Some(Served { api, versions, .. }) => format!(
            "version {version} of {api:?} is not supported, only {} to {}; change the client's version",
            versions.start(),
            versions.end()
        ),
    };
    io::Error::new(io::ErrorKind::Unsupported, why)
}

/// Answers `ApiVersions`. A client with a newer version gets an error in the encoding of version 0,
/// and asks again.
pub(crate) fn versions(to: &mut Writer) {
    fn range<'a>(to: &'a mut Writer, Served { api, versions, .. }: &Served) -> &'a mut Writer {
        // Advertise Produce from version 0, because librdkafka compresses batches only if that
        // version is listed. Kafka advertises version 0 for the same reason.
        to.i16(*api as i16).i16(if *api == Api::Produce { 0 } else { *versions.start() }).i16(*versions.end())
    }

    match to.version {
        0..=2 => to.i16(0).array(VERSIONS, range).throttle_since(1),
        3 => to.begin_flexible().i16(0).array(VERSIONS, range).throttle_since(1),
        _ => to
            .i16(Code::UnsupportedVersion as i16)
            .array(VERSIONS.iter().filter(|served| served.api == Api::Versions).collect::<Vec<_>>(), range),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_request_is_named_with_its_version() {
        let why =
            |key: i16, version: i16| unsupported(&[key.to_be_bytes(), version.to_be_bytes()].concat()).to_string();
        assert!(why(1, 3).starts_with("version 3 of Fetch is not supported, only 4 to 13"), "{}", why(1, 3));
        assert_eq!(why(68, 0), "the request with the API key 68 is not supported");
    }
}
