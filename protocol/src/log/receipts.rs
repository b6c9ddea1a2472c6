//! Receipts: signed statements that an append is in the log. See `docs/operate/audit.md`.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::audit::AuditEvent;
use crate::operation::{Operation, Semantics};

/// Maximum number of records that one receipt covers. A receipt has a digest of each record.
pub const RECEIPT_RECORDS_MAX: u32 = 16_384;

/// A node's signed statement that a majority has synced an append. The JSON form has the same
/// fields, with bytes in hexadecimal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Receipt {
    pub cluster_id: String,
    /// The name of the records' stream; `None` for records that belong to no stream.
    pub stream: Option<String>,
    /// The offset of the first record: within its stream if it has one, otherwise within the log.
    pub offset: u64,
    pub log_offset: u64,
    /// The index of the log entry that holds the records.
    pub index: u64,
    pub term: u64,
    /// The records' timestamp, in milliseconds since 1970.
    pub time: u64,
    /// The running hash of the log up to and including the entry `index`.
    pub chain: String,
    /// The SHA-256 of each record's payload.
    pub records: Vec<String>,
    /// The nodes that had synced the records' log entry when the receipt was signed.
    pub synced: Vec<String>,
    pub signer: String,
    /// The signer's certificate in DER.
    pub certificate: String,
    /// The signature of [`Receipt::signed_text`]: ECDSA with P-256 and SHA-256, encoded in ASN.1.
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
        if let Some(stream) = stream {
            let _ = writeln!(text, "stream {stream}");
        }
        let _ = write!(
            text,
            "offset {offset}\nlog_offset {log_offset}\nindex {index}\nterm {term}\ntime {time}\nchain {chain}\n"
        );
        for record in &self.records {
            let _ = writeln!(text, "record {record}");
        }
        for node in &self.synced {
            let _ = writeln!(text, "synced {node}");
        }
        text + "signer " + signer + "\n"
    }

    /// Whether all fields are free of line breaks. A line break could give two different receipts
    /// the same signed text.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let texts = [&self.cluster_id, &self.chain, &self.signer].into_iter().chain(&self.stream);
        texts.chain(&self.records).chain(&self.synced).all(|text| !text.contains('\n'))
    }
}

/// Asks the leader for a signed receipt for `count` records, starting at `offset`. The records must
/// belong to one append.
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

/// Asks a node to compare a receipt with the node's log. The node does not check the receipt's
/// signature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindEvidence(pub Receipt);

impl Operation for FindEvidence {
    const NAME: &'static str = "receipts.find";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Evidence;
}

/// The result of checking a receipt against a node or a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Evidence {
    pub finding: Finding,
    /// The cluster's current and former CA certificates in DER, as far as the node or backup knows
    /// them.
    pub authorities: Vec<Vec<u8>>,
}

/// The result of comparing a receipt with a copy of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Finding {
    /// The log contains the receipt's records.
    Confirmed,
    /// The log ends at this index, before the receipt's records. This copy of the log may simply be
    /// lagging.
    EndsBefore(u64),
    /// The records were trimmed or dropped. The value is the audit event of the deletion, if the
    /// audit log still has it.
    Removed(Option<AuditEvent>),
    /// The log has other data where the receipt's records should be. The text describes the
    /// mismatch.
    Contradicted(String),
}

/// Makes the leader store its CA certificates in the log, so that backups include them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreAuthorities;

impl Operation for StoreAuthorities {
    const NAME: &'static str = "receipts.authorities";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}

/// The certificate chain that links, or once linked, a cluster's nodes to an external CA. Such a CA
/// may sign for other clusters too, so verifying a receipt needs a chain with the id of the
/// receipt's cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    /// The cluster's id when this chain was in use. A restore or a recovery changes the id.
    pub cluster: u128,
    /// The intermediate CA certificates in DER, if any. They are verified, and never used as trust
    /// anchors.
    pub intermediates: Vec<Vec<u8>>,
}

/// Asks a node for the certificate chains that link, or once linked, its cluster to an external CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListChains;

impl Operation for ListChains {
    const NAME: &'static str = "receipts.chains";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<Chain>;
}
