//! `graven verify`: checks receipts against a node or a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Args;
use data_encoding::HEXLOWER_PERMISSIVE;
use graven_net::text_file;
use graven_net::tls::{
    SignatureError, authorities_in, check_authority, check_chain, check_signature, is_own_authority,
};
use graven_node::receipts::{LogCopy, Statement};
use graven_protocol::receipts::{Chain, Evidence, FindEvidence, Finding, ListChains, Receipt};
use graven_raft::Index;
use graven_replica::LogOffset;
use graven_replica::workers::archive::file::frames_at;
use serde_json::json;

use super::audit::exact_time;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::recovery::backup;
use crate::{Global, context, out};

/// Check receipts of `graven append --receipt` against a node or a backup
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven append --receipt contract.txt > receipt.json; graven verify receipt.json\n\nExit 0: confirmed. 3: the copy ends before the records. 4: they were trimmed, dropped or compacted since. 5: the signature is wrong, or its authority unknown. 6: the copy contradicts the receipt. With several receipts, the highest code counts."
)]
pub(crate) struct Verify {
    /// A file of receipts, `-` for stdin, or one receipt as JSON
    receipt: String,
    /// Ask this node [default: the leader]
    #[arg(long, value_name = "NAME", conflicts_with = "backup")]
    node: Option<String>,
    /// Read this backup; no cluster is needed
    #[arg(long, value_name = "DIR")]
    backup: Option<PathBuf>,
    /// Trust only the authorities in this file [default: those that the node or backup knows]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

/// What a node or a backup knows about some receipts.
struct Answers {
    /// What the node or backup found for each receipt, in the order of the receipts.
    evidence: Vec<Evidence>,
    chains: Vec<Chain>,
}

impl Verify {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        let receipts = self.read()?;
        let trusted = self.ca.as_deref().map(authorities_in).transpose().map_err(Failure::usage)?;
        let certificates = receipts.iter().map(signer_of).collect::<CliResult<Vec<_>>>()?;
        let Answers { evidence, chains } = match &self.backup {
            Some(dir) => ask_backup(dir, &receipts, global)?,
            None => context::block_on(global, self.ask_cluster(&receipts, global))?,
        };

        let mut worst = None::<Failure>;
        for ((receipt, certificate), Evidence { finding, authorities }) in
            receipts.iter().zip(certificates).zip(evidence)
        {
            let vouched = match &trusted {
                Some(trusted) => vouch(&certificate, trusted, trusted, chains.iter()),
                None => {
                    // Only the cluster's own CA is trusted directly. An external CA may sign for
                    // other clusters too, so it counts only through a chain with this cluster's id.
                    let own: Vec<_> = authorities.iter().filter(|der| is_own_authority(der)).cloned().collect();
                    let chains = chains.iter().filter(|chain| format!("{:032x}", chain.cluster) == receipt.cluster_id);
                    vouch(&certificate, &own, &authorities, chains)
                }
            };
            let vouched = vouched.map_err(|cause| {
                let records = describe(receipt);
                let cluster = &receipt.cluster_id;
                let message = format!("the receipt for {records} cannot be verified: {cause}; name cluster {cluster} with --client or --backup, or its authority with --ca");
                Failure::new(ErrorCode::Unauthenticated, message)
            });
            match vouched.and_then(|()| self.judge(receipt, finding)) {
                Ok(()) => {
                    let value = json!({"confirmed": true, "stream": receipt.stream, "offset": receipt.offset, "records": receipt.records.len()});
                    out::print_result(global, &value, || format!("confirmed: {}\n", describe(receipt)))?;
                }
                Err(failure) => {
                    if worst.as_ref().is_none_or(|worst| failure.status() > worst.status()) {
                        worst = Some(failure);
                    }
                }
            }
        }
        worst.map_or(Ok(()), Err)
    }

    fn read(&self) -> CliResult<Vec<Receipt>> {
        let read = match &*self.receipt {
            json if json.trim_start().starts_with('{') => Ok(json.as_bytes().to_vec()),
            "-" => read_input(std::io::stdin()),
            file => std::fs::File::open(file).and_then(read_input),
        };
        let unreadable = |cause: String| Failure::usage(format!("cannot read {}: {cause}", self.receipt));
        let bytes = read.map_err(|cause| unreadable(cause.to_string()))?;
        let text = text_file::decode(bytes).map_err(|(_, cause)| unreadable(cause))?;

        let lines: Vec<&[u8]> =
            text.split_inclusive('\n').map(|line| text_file::without_mark(line.as_bytes())).collect();
        let receipts =
            serde_json::Deserializer::from_slice(&lines.concat()).into_iter().collect::<Result<Vec<Receipt>, _>>();
        match receipts {
            Ok(receipts) if !receipts.is_empty() => Ok(receipts),
            Ok(_) => Err(Failure::usage("the input has no receipt; `graven append --receipt` prints them")),
            Err(cause) => Err(Failure::usage(format!("the input is not a receipt: {cause}"))),
        }
    }

    async fn ask_cluster(&self, receipts: &[Receipt], global: &Global) -> CliResult<Answers> {
        let client = context::connect(global).await?;
        let mut evidence = Vec::new();
        if let Some(node) = self.node.as_ref().filter(|node| !client.nodes().contains(node)) {
            // The requested node may have joined the cluster after the client file was written, so
            // look for it in the current status.
            if client.status().await.nodes.iter().all(|known| known.name != *node) {
                return Err(context::unknown_node(node, &client.nodes()));
            }
        }

        for find in receipts.iter().cloned().map(FindEvidence) {
            evidence.push(match &self.node {
                Some(node) => client.run_at(node, &find).await?,
                None => client.run(&find).await?,
            });
        }

        // Requests the certificate chains only if an external CA may be involved.
        let mut chains = Vec::new();
        if self.ca.is_some() || evidence.iter().flat_map(|one| &one.authorities).any(|der| !is_own_authority(der)) {
            chains = match &self.node {
                Some(node) => client.run_at(node, &ListChains).await?,
                None => client.run(&ListChains).await?,
            };
        }
        Ok(Answers { evidence, chains })
    }

    fn judge(&self, receipt: &Receipt, finding: Finding) -> CliResult {
        let copy = match (&self.node, &self.backup) {
            (Some(node), _) => format!("node {node}"),
            (_, Some(_)) => "the backup".to_owned(),
            _ => "the cluster".to_owned(),
        };
        let records = describe(receipt);
        let index = receipt.index;

        Err(match finding {
            Finding::Confirmed => return Ok(()),
            Finding::EndsBefore(last) => {
                let message =
                    format!("{copy} ends with entry {last}, before entry {index} with {records}; check a later copy");
                Failure::new(ErrorCode::Unavailable, message).with("last_index", last)
            }
            Finding::Removed(None) => {
                let message = format!(
                    "{records}: trimmed or dropped since, by retention, compaction or before the oldest event of `graven audit`"
                );
                Failure::new(ErrorCode::Trimmed, message)
            }
            Finding::Removed(Some(event)) => {
                let time = exact_time(event.time_ms);
                let target = out::column(&event.target);
                let message = format!("{records}: deleted at {time} by {} ({} {target})", event.by, event.what);
                Failure::new(ErrorCode::Trimmed, message).with("time", time).with("by", event.by)
            }
            Finding::Contradicted(why) => {
                Failure::new(ErrorCode::Damaged, format!("{copy} contradicts the receipt for {records}: {why}"))
            }
        })
    }
}

/// Checks that `certificate` is trusted: either a CA in `direct` has signed it, or one of the
/// certificate `chains` links it to a CA in `authorities`.
fn vouch<'a>(
    certificate: &[u8],
    direct: &[Vec<u8>],
    authorities: &[Vec<u8>],
    mut chains: impl Iterator<Item = &'a Chain>,
) -> Result<(), SignatureError> {
    let has_chain = chains.any(|chain| check_chain(certificate, &chain.intermediates, authorities).is_ok());
    if has_chain { Ok(()) } else { check_authority(certificate, direct) }
}

/// Checks a receipt's signature, and returns the certificate of its signer.
fn signer_of(receipt: &Receipt) -> CliResult<Vec<u8>> {
    let unhex =
        |text: &str| HEXLOWER_PERMISSIVE.decode(text.as_bytes()).map_err(|_| forged(receipt, "it is not hexadecimal"));

    let certificate = unhex(&receipt.certificate)?;
    let signature = unhex(&receipt.signature)?;
    let node = check_signature(&certificate, receipt.signed_text().as_bytes(), &signature);
    let node = node.map_err(|cause| forged(receipt, &cause.to_string()))?;
    let is_signer = node.name == receipt.signer && format!("{:032x}", node.cluster) == receipt.cluster_id;
    if is_signer && receipt.is_well_formed() {
        Ok(certificate)
    } else {
        Err(forged(receipt, "another node has signed it"))
    }
}

fn forged(receipt: &Receipt, why: &str) -> Failure {
    Failure::new(ErrorCode::Unauthenticated, format!("the receipt for {} is not genuine: {why}", describe(receipt)))
}

fn describe(Receipt { stream, offset, records, .. }: &Receipt) -> String {
    let last = offset.saturating_add(records.len().saturating_sub(1) as u64);
    format!(
        "records {offset}..{last} of {}",
        stream.as_ref().map_or("the log".to_owned(), |name| format!("stream {name:?}"))
    )
}

fn ask_backup(dir: &Path, receipts: &[Receipt], global: &Global) -> CliResult<Answers> {
    let (backup, state) = backup::verified(dir, global)?;
    let wanted = receipts.iter().map(|receipt| receipt.index).collect::<BTreeSet<_>>();
    let mut entries = BTreeMap::new();
    for frame in backup.frames() {
        let frame = frame.map_err(backup::failure)?;
        if wanted.contains(&frame.header().index) {
            entries.insert(frame.header().index, frame);
        }
    }

    let archive = backup.manifest().archive.clone().unwrap_or_default();
    let offsets: BTreeSet<LogOffset> = receipts.iter().map(|receipt| LogOffset(receipt.log_offset)).collect();
    let mut archived = BTreeMap::new();
    for file in &archive.files {
        let wanted: Vec<LogOffset> = offsets.range(file.first_offset()..file.next_offset()).copied().collect();
        if !wanted.is_empty() {
            archived.extend(frames_at(file, backup.archive_file(file).map_err(backup::failure)?, &wanted));
        }
    }

    // A backup may contain no CA certificates, so the client's own `ca` file is always tried too.
    let own =
        context::client_config(global).ok().and_then(|config| authorities_in(&config.ca).ok()).unwrap_or_default();
    let authorities: Vec<_> = state.audit().authorities().cloned().chain(own).collect();

    let last = state.at();
    let copy = LogCopy {
        last: (Index(last.index), last.term, last.timestamp_ms),
        first_offset: LogOffset(state.first_offset()),
        archived: archive.front(),
        streams: state.streams(),
        audit: state.audit(),
    };

    let evidence = |receipt: &Receipt| {
        let log_offset = LogOffset(receipt.log_offset);
        let entry = entries
            .get(&receipt.index)
            .or_else(|| archived.get(&log_offset))
            .and_then(|frame| Statement::about(frame, log_offset, receipt.records.len() as u64));
        Evidence { finding: copy.compare(receipt, entry.as_ref()), authorities: authorities.clone() }
    };
    Ok(Answers { evidence: receipts.iter().map(evidence).collect(), chains: state.audit().chains().cloned().collect() })
}

/// Reads the text of the receipts. Of input that does not begin like JSON, reads only enough for
/// the parser's error.
fn read_input(mut input: impl Read) -> std::io::Result<Vec<u8>> {
    const START_BYTES: u64 = 64 << 10;
    /// Enough for the hashes of more than ten million records.
    const INPUT_BYTES_MAX: u64 = 1 << 30;

    let mut start = Vec::new();
    input.by_ref().take(START_BYTES).read_to_end(&mut start)?;

    let has_ended = (start.len() as u64) < START_BYTES;
    let first = start.iter().find(|byte| byte.is_ascii() && !byte.is_ascii_whitespace());
    if has_ended || first.is_some_and(|byte| !b"{[".contains(byte)) {
        return Ok(start);
    }
    text_file::read_at_most(start.as_slice().chain(input), INPUT_BYTES_MAX)
}
