//! `graven transact`: atomically commits a set of appends, key changes and cursor changes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use graven_net::client::Transaction;
use graven_node::render::transactions::{LINES_BYTES_MAX, json_committed, parse_lines};
use graven_protocol::partitioner::FindPartitions;

use crate::coordination::keys::read_changes;
use crate::error::{CliResult, Outcome};
use crate::{Global, context, out};

/// Append to streams, change keys and move cursors at once: all of it or nothing
#[derive(Debug, Args)]
#[command(after_help = r#"Each line is a JSON object:
  {"stream":"orders","text":"paid","expect":17}
  {"topic":"mail","record_key":"ann","text":"thanks","in":"10m"}
  {"key":"stock/7","value":"41","if":12}
  {"cursor":"audit","stream":"in","offset":18,"expect":17}
  {"cursor":"billing","stream":"in","hold":7,"ack":[17]}
  {"lock":9}

"base64" replaces "text" or "value" for bytes, and "value":null deletes the key. A record may have "record_key" and "headers", "null":true for a tombstone, and "in" or "at" to schedule it. "topic" picks the partition of the record's key. "expect" and "if" are optional conditions; like "hold" and "lock", they refer to the state before the transaction. Streams must exist. Prints the new offsets and the revision of the last key as JSON.

A condition that does not hold: exit 4."#)]
pub(crate) struct Transact {
    /// The file with the transaction's JSON lines; `-` is stdin
    #[arg(default_value = "-")]
    file: PathBuf,
}

impl Transact {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        let input = parse_lines(&read_changes(&self.file, LINES_BYTES_MAX)?)?;
        context::with_client(global, async |client| {
            let mut partitions = BTreeMap::new();
            for name in input.names()?.into_keys() {
                if let Some(found) = client.run(&FindPartitions { topic: name.clone(), skip: u32::MAX }).await? {
                    partitions.insert(name, found.count);
                }
            }
            let placed = input.place(&partitions);

            let answer = json_committed(&client.transact(Transaction::of_lines(placed.lines)).await?);
            if let Some(warning) = placed.warning {
                out::note(global, format_args!("{warning}"));
            }
            // The transaction is committed even if printing fails.
            out::print(&format!("{}\n", out::printable_json(&answer)))
                .map_err(|failure| failure.with_outcome(Outcome::Unknown))
        })
    }
}
