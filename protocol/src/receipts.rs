//! Receipts: signed statements that an append is in the log. See `docs/audit.md`.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::audit::AuditEvent;
use super::operation::{Operation, Semantics};
use crate::access::Role;

/// Maximum number of records of an append with a receipt, which has a digest of each.
pub const RECEIPT_RECORDS_MAX: u32 = 16_384;

/// A node's statement that a majority has synced an append. Its JSON has these fields; bytes are in
/// hexadecimal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Receipt {
    pub cluster_id: String,
    /// `None` for records outside of streams.
    pub stream: Option<String>,
    /// The offset of the first record in its stream, or else in the log.
    pub offset: u64,
    pub log_offset: u64,
    /// The log entry that holds the records.
    pub index: u64,
    pub term: u64,
    /// The records' timestamp, in milliseconds since 1970.
    pub time: u64,
    /// The running hash of the log up to and including that entry.
    pub chain: String,
    /// The SHA-256 of each record's payload.
    pub records: Vec<String>,
    /// The nodes that had synced the entry when the receipt was signed.
    pub synced: Vec<String>,
    pub signer: String,
    /// The signer's certificate in DER.
    pub certificate: String,
    /// ECDSA with P-256 and SHA-256 of [`Receipt::signed_text`], in ASN.1.
    pub signature: String,
}

impl Receipt {
    /// The text that the signature covers: a title, then a line for each field before
    /// `certificate`.
    #[must_use]
    pub fn signed_text(&self) -> String {
        let Receipt { cluster_id, stream, offset, log_offset, index, term, time, chain, signer, .. } = self;
        let mut text = format!("graven receipt 1\ncluster_id {cluster_id}\n");
        // Writing into a string cannot fail.
        let _ = stream.iter().try_for_each(|stream| writeln!(text, "stream {stream}"));
        let _ = write!(
            text,
            "offset {offset}\nlog_offset {log_offset}\nindex {index}\nterm {term}\ntime {time}\nchain {chain}\n"
        );
        let _ = self.records.iter().try_for_each(|record| writeln!(text, "record {record}"));
        let _ = self.synced.iter().try_for_each(|node| writeln!(text, "synced {node}"));
        text + "signer " + signer + "\n"
    }

    /// Whether no field has a line break, with which two receipts could have the same signed text.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let texts = [&self.cluster_id, &self.chain, &self.signer].into_iter().chain(&self.stream);
        texts.chain(&self.records).chain(&self.synced).all(|text| !text.contains('\n'))
    }
}

/// Asks the leader for the receipt of `count` records of one append, from `offset` on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct IssueReceipt {
    pub stream: Option<String>,
    pub offset: u64,
    pub count: u64,
}

impl Operation for IssueReceipt {
    const NAME: &'static str = "receipts.issue";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = Receipt;
}

/// Asks a node what it has in the place of a receipt's records. It does not check the signature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindEvidence(pub Receipt);

impl Operation for FindEvidence {
    const NAME: &'static str = "receipts.find";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Evidence;
}

/// What a node or a backup says about a receipt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Evidence {
    pub finding: Finding,
    /// The certificates in DER of the authorities that the cluster has had, as far as it knows
    /// them.
    pub authorities: Vec<Vec<u8>>,
}

/// The result of comparing a receipt with a copy of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Finding {
    /// The copy has the records.
    Confirmed,
    /// The copy ends with this entry, before the records, and could still get them.
    EndsBefore(u64),
    /// The records were trimmed or dropped; by this event, if the audit log still has it.
    Removed(Option<AuditEvent>),
    /// The copy has something else in their place, as this sentence says.
    Contradicted(String),
}

/// Makes the leader store the certificates of its authorities in the log, so that backups have
/// them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreAuthorities;

impl Operation for StoreAuthorities {
    const NAME: &'static str = "receipts.authorities";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}
