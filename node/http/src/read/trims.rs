//! Trims that a read meets: those that it has missed, and those from before it began.

use std::collections::BTreeMap;

use graven_net::server::{ErrorCode, Failure, Feed as _, FeedItem, Start, SubscribeRequest};
use graven_node::handle::{Admitted, OwnFeed, ReadPosition};
use graven_node::render::sets::Selection;
use graven_protocol::positions::ReadSource;
use graven_protocol::streams::StreamStart;
use serde_json::{Value, json};

use super::event_ids::TrimsDigest;
use crate::append::digest;

/// Records that were trimmed before the reader got them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Missed {
    /// The first missing offset, if it is known.
    pub(super) from: Option<u64>,
    pub(super) to: u64,
    /// In a read of a topic or a prefix, the stream in which `to` counts.
    pub(super) stream: Option<String>,
    pub(super) stream_id: Option<u64>,
}

impl Missed {
    /// The records that `failure` names, if it is the refusal of a trimmed start.
    pub(super) fn of(failure: &Failure) -> Option<Missed> {
        let to = failure.number("first_offset").filter(|_| failure.code == ErrorCode::Trimmed)?;
        let stream = failure.json_details().get("stream").and_then(Value::as_str).map(str::to_owned);
        Some(Missed { from: None, to, stream, stream_id: failure.number("stream_id") })
    }

    /// The JSON of the line or event that tells the reader.
    pub(super) fn report(&self, selection: &Selection) -> String {
        match (&self.stream, self.from) {
            (Some(stream), _) => selection.json_trimmed(stream, self.stream_id, self.to),
            (None, Some(from)) => json!({"trimmed": {"from": from, "to": self.to}}).to_string(),
            (None, None) => json!({"trimmed": {"to": self.to}}).to_string(),
        }
    }

    pub(super) fn failure(&self) -> Failure {
        let message = "records were trimmed before they were read; add skip_trimmed=true to continue without them";
        let failure = Failure::refused(ErrorCode::Trimmed, message).with("first_offset", self.to);
        match &self.stream {
            Some(stream) => failure.with("stream", stream.as_str()),
            None => failure,
        }
    }
}

/// The trims that precede a live read of a topic or a prefix.
///
/// One stream may be trimmed far beyond the first records of the others. A read from the start has
/// not missed those records. But it reconnects with a log offset, after which the node finds old
/// and new trims alike. So its event ids carry a digest of the old trims. If the digest still
/// matches at the reconnection, no trim is new.
#[derive(Debug)]
pub(super) struct EarlierTrims {
    pub(super) digest: TrimsDigest,
    /// The id and first offset of each trimmed stream of which the response has had no record yet.
    firsts: BTreeMap<String, (Option<u64>, u64)>,
    /// The log's end when the trims were listed. They all lie before it.
    end: u64,
}

impl EarlierTrims {
    /// Lists the trims after the log offset `from`. The log ends at `end`.
    pub(super) async fn find(by: &Admitted, set: &ReadSource, from: u64, end: u64) -> Result<EarlierTrims, Failure> {
        let request = SubscribeRequest { start: Start::Beginning, until: Some(from), skip_trimmed: true, resume: true };
        let mut feed = by.read(set, ReadPosition::At(StreamStart::Offset(from)), &request).await?.feed;
        if let OwnFeed::Set(feed) = feed.own() {
            feed.first_loss().await?;
        }

        let mut firsts = BTreeMap::new();
        while let FeedItem::Trimmed { to, .. } = feed.next(1).await {
            firsts.extend(feed.trimmed_stream().map(|stream| (stream.to_owned(), (feed.trimmed_stream_id(), to))));
        }

        let digest = digest(&[json!(firsts).to_string().as_bytes()]);
        Ok(EarlierTrims { digest: TrimsDigest { from, digest }, firsts, end })
    }

    pub(super) fn contains(&self, Missed { stream, stream_id, to, .. }: &Missed) -> bool {
        stream.as_ref().and_then(|stream| self.firsts.get(stream)) == Some(&(*stream_id, *to))
    }

    pub(super) fn on_record(&mut self, stream: &str) {
        self.firsts.remove(stream);
    }

    /// Whether a reader that reconnects at the log offset `next` may still meet one of the trims.
    pub(super) fn are_ahead(&self, next: u64) -> bool {
        !self.firsts.is_empty() && next < self.end
    }
}
