//! Consumers, against real nodes.

mod cases;
mod page;
mod seeded;

use graven::{Client, StreamAttributes, StreamRetention};

async fn create_topic(client: &Client, name: &str, partitions: u32) {
    let stream = client.stream(name);
    stream.create_partitioned(StreamAttributes::default(), StreamRetention::default(), partitions).await.expect("new");
}

/// Closes a stream, and returns its records as text.
async fn close_and_read(client: &Client, name: &str) -> Vec<String> {
    let stream = client.stream(name);
    stream.close().await.expect("closed");

    let mut consumer = stream.consumer().await.expect("a consumer");
    let mut texts = Vec::new();
    while let Some(record) = consumer.next().await.expect("a record") {
        texts.push(text(&record));
    }
    texts
}

fn text(record: &graven::Record) -> String {
    String::from_utf8_lossy(&record.payload).into_owned()
}
