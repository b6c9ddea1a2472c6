//! `graven audit`: shows who made each irreversible change.

use clap::Args;
use graven_net::tls::UnixTime;
use graven_net::wall_clock::now_ms;
use graven_node::config::parse_duration;
use graven_node::render::range::parse_time;
use graven_protocol::audit::{AuditEvent, ReadAudit};
use serde_json::json;

use crate::error::CliResult;
use crate::out::{self, Out};
use crate::{Global, context};

/// Show who trimmed, dropped, revoked, fenced, or changed members, tokens or retention
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven audit --since 24h\n\nThe cluster keeps the newest 10,000 events. Needs the role admin."
)]
pub(crate) struct Audit {
    /// Only events since this time (2027-01-31T12:00:00Z), or within this duration (24h)
    #[arg(long, value_name = "TIME", value_parser = parse_since, allow_hyphen_values = true)]
    since: Option<u64>,
}

fn parse_since(text: &str) -> Result<u64, String> {
    let ago =
        || parse_duration(text.trim_start_matches('-')).map(|ago| now_ms().saturating_sub(ago.as_millis() as u64));
    parse_time(text.trim_start_matches('@'))
        .or_else(|_| ago())
        .map_err(|_| "write a time such as 2027-01-31T12:00:00Z, or a duration such as 24h".to_owned())
}

/// Formats a time in RFC 3339 with milliseconds, the format that `restore --until` accepts.
pub(crate) fn exact_time(ms: u64) -> String {
    UnixTime((ms / 1000).cast_signed()).to_string().replace('Z', &format!(".{:03}Z", ms % 1000))
}

impl Audit {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::with_client(global, async |client| {
            let mut out = Out::stdout()?;
            let mut after = 0;
            loop {
                let events = client.run(&ReadAudit(after)).await?;
                let Some(last) = events.last() else { return out.flush() };
                after = last.index;
                for event in events.iter().filter(|event| Some(event.time_ms) >= self.since) {
                    print(&mut out, event, global)?;
                }
            }
        })
    }
}

fn print(out: &mut Out, event: &AuditEvent, global: &Global) -> CliResult {
    let AuditEvent { index, what, target, by, credential, fingerprint, address, .. } = event;
    let time = exact_time(event.time_ms);
    if global.json {
        return out.json(&json!({
            "time": time, "index": index, "what": what, "target": target, "by": by,
            "credential": credential, "fingerprint": fingerprint, "address": address,
        }));
    }

    let with = fingerprint.as_ref().map(|hex| format!(" with {credential} {hex:.16}")).unwrap_or_default();
    let from = address.as_ref().map(|address| format!(" from {address}")).unwrap_or_default();
    out.line(&out::printable(&format!("{time}  {what:<9}  {target}, by {by}{with}{from}")).replace('\n', "\\n"))
}
