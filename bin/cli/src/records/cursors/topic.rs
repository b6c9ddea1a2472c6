//! `graven cursor --topic`: manages the cursors of one name in all partitions of a topic.

use graven_net::client::{Client, TopicCursorInfo};
use graven_node::render::topic_work::{dead_letter_streams, json_info, json_listed, json_offsets};
use graven_protocol::archive::DescribeCompacted;

use crate::error::{CliResult, Failure};
use crate::out::note;
use crate::records::cursors::{Action, describe_unfinished, start_of, unknown};
use crate::{Global, out};

/// Prints a note if a cursor's `lag` may count records that compaction has removed. Best effort.
pub(crate) async fn note_gaps_in_lag(client: &Client, stream: &str, lag: u64, global: &Global) {
    if lag > 0
        && !global.quiet
        && let Ok(Some(_)) = client.run(&DescribeCompacted::Stream(stream.to_owned())).await
    {
        note(global, "the lag is a difference of offsets, and includes records that compaction has removed");
    }
}

pub(crate) async fn run(client: &Client, topic: &str, action: &Action, global: &Global) -> CliResult {
    let cursor = |name: &String| client.topic_cursor(topic, name);
    let done = |name: &str, offsets: Vec<Option<u64>>, what: &str| {
        let count = offsets.iter().flatten().count();
        let text = format!("cursor {name} {what} in {count} of the {} partitions of {topic}", offsets.len());
        out::print_done(global, &json_offsets(name, topic, &offsets), text)
    };
    match action {
        Action::List { .. } => {
            let all = client.topic_cursors(topic).await?;
            out::print_list(global, "cursors", all.iter().map(json_listed), || table(&all))
        }
        Action::Info { name } => {
            let info = cursor(name).info().await?.ok_or_else(|| unknown(name))?;
            note_gaps_in_lag(client, topic, info.lag, global).await;
            out::print_result(global, &json_info(&info), || describe(&info))
        }
        Action::Set { name, offset } => done(name, cursor(name).set(start_of(*offset)).await?, "is set"),
        Action::Drop { name } => done(name, cursor(name).remove().await?, "is deleted"),
        Action::Retry { name, offsets } if offsets.is_empty() => {
            done(name, cursor(name).retry().await?, "gives out its waiting records")
        }
        Action::Get { .. } | Action::Advance { .. } | Action::Skip { .. } | Action::Retry { .. } => {
            Err(Failure::usage("each partition has its own offsets; name one with --partition"))
        }
    }
}

fn table(cursors: &[TopicCursorInfo]) -> String {
    let row = |cursor: &TopicCursorInfo| {
        let numbers = [cursor.partitions.len() as u64, cursor.lag, cursor.lag_ms / 1000, cursor.workers, cursor.failed];
        [&[out::column(&cursor.name), out::column(&cursor.topic)][..], &numbers.map(|number| number.to_string())]
            .concat()
    };
    let headings = ["cursor", "topic", "partitions", "lag", "lag_seconds", "workers", "failed"];
    out::table(&headings, 2.., cursors.iter().map(row))
}

fn describe(info: &TopicCursorInfo) -> String {
    let rows = info.partitions.iter().map(|cursor| {
        let offset = cursor.offset.map_or_else(|| "-".to_owned(), |offset| offset.to_string());
        [
            cursor.partition.to_string(),
            offset,
            cursor.lag.to_string(),
            (cursor.lag_ms / 1000).to_string(),
            cursor.failed.to_string(),
        ]
    });
    let partitions = out::table(&["partition", "offset", "lag", "lag_seconds", "failed"], .., rows);
    let unfinished: Vec<_> = info.unfinished.iter().map(|(partition, record)| (Some(*partition), record)).collect();
    let mut text =
        format!("{}\n{partitions}{}", table(std::slice::from_ref(info)), describe_unfinished(&unfinished, info.full));
    if info.failed > 0 {
        text += &format!("\ndead letters are in {}\n", dead_letter_streams(info).join(", "));
    }
    text
}
