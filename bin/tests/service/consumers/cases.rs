//! What a consumer does in single situations.

use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use futures_util::poll;
use graven::{
    Client, ConsumeError, Consumer, ConsumerBuilder, ConsumerState, ErrorCode, NewRecord, Position, Start,
    StreamAttributes, Transaction,
};
use tokio::time::timeout;

use super::{close_and_read, create_topic, text};
use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, connect};

/// No lock expires by itself during a test.
const HOUR: Duration = Duration::from_secs(3600);

/// A node whose stream `orders` has the records a, b and c.
async fn with_orders() -> (Dev, Client) {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    client.stream("orders").append(["a", "b", "c"]).await.expect("appended");
    client.stream("invoices").create(StreamAttributes::default()).await.expect("created");
    (dev, client)
}

fn billing(client: &Client) -> ConsumerBuilder {
    client.stream("orders").consumer().cursor("billing")
}

async fn stored(client: &Client) -> Option<u64> {
    client.stream("orders").cursor("billing").get().await.expect("the cursor")
}

async fn next(consumer: &mut Consumer) -> String {
    text(&timeout(PATIENCE, consumer.next()).await.expect("in time").expect("no error").expect("a record"))
}

/// Reads until the consumer fails, and checks that it repeats the error.
async fn failure(consumer: &mut Consumer) -> ConsumeError {
    loop {
        if let Err(error) = timeout(PATIENCE, consumer.next()).await.expect("in time") {
            assert_eq!(consumer.next().await.expect_err("the same error"), error);
            return error;
        }
    }
}

async fn refusal(builder: ConsumerBuilder) -> ErrorCode {
    builder.await.expect_err("a refusal").code()
}

#[tokio::test]
async fn a_record_is_done_only_at_the_next_poll_or_a_commit() {
    let (_dev, client) = with_orders().await;
    let mut consumer = billing(&client).await.unwrap();
    assert_eq!([next(&mut consumer).await, next(&mut consumer).await], ["a", "b"]);
    consumer.close().await.unwrap();
    assert_eq!(stored(&client).await, Some(1));

    let mut consumer = billing(&client).start(Start::End).await.unwrap();
    assert_eq!(next(&mut consumer).await, "b");
    consumer.commit().await.unwrap();
    assert_eq!(stored(&client).await, Some(2));
}

#[tokio::test]
async fn a_batch_has_the_live_records_of_several_entries() {
    let (_dev, client) = with_orders().await;
    let live = || client.stream("orders").consumer().start(Start::End);
    let mut busy = live().await.unwrap();
    let mut witness = live().await.unwrap();

    // A second reader receives each record before the next append, so the node sends them singly.
    let count = 20;
    for _ in 0..count {
        client.stream("orders").append(["live"]).await.unwrap();
        next(&mut witness).await;
    }

    let mut sizes = Vec::new();
    while sizes.iter().sum::<usize>() < count {
        sizes.push(busy.next_batch(count).await.unwrap().len());
    }
    assert!(sizes.len() <= count / 4, "{sizes:?}");
}

#[tokio::test]
async fn a_manual_consumer_stores_nothing_by_itself() {
    let (_dev, client) = with_orders().await;
    client.stream("orders").close().await.unwrap();
    let mut consumer = billing(&client).manual().await.unwrap();
    while !consumer.next_batch(2).await.unwrap().is_empty() {}

    consumer.close().await.unwrap();
    assert_eq!(stored(&client).await, Some(0));
}

#[tokio::test]
async fn options_that_make_no_sense_are_refused() {
    let (_dev, client) = with_orders().await;
    let position = "0-1".parse().unwrap();
    for builder in [
        billing(&client).after(position),
        billing(&client).start(Start::Snapshot("state".into())),
        client.consumer().cursor("log").start(Start::Time(u64::MAX)),
        client.consumer().manual(),
        client.consumer().exclusive("lock", HOUR),
    ] {
        assert_eq!(refusal(builder).await, ErrorCode::Usage);
    }
    assert_eq!(refusal(client.topic_consumer("missing")).await, ErrorCode::NotFound);

    let mut without_cursor = client.consumer().await.unwrap();
    assert_eq!(without_cursor.commit().await.unwrap_err().code(), ErrorCode::Usage);
    assert_eq!(without_cursor.next_batch(0).await.unwrap_err().code(), ErrorCode::Usage);
    assert_eq!(next(&mut without_cursor).await, "a");
    for builder in [billing(&client), client.consumer().cursor("log").manual()] {
        let error = builder.await.unwrap().commit_with(Transaction::new()).await.unwrap_err();
        assert_eq!(error.code(), ErrorCode::Usage);
    }
}

#[tokio::test]
async fn a_cursor_of_workers_is_refused() {
    let (_dev, client) = with_orders().await;
    let mut work = client.stream("orders").work("billing").await.unwrap();
    work.next().await.unwrap().unwrap().ack().await.unwrap();
    assert_eq!(refusal(billing(&client)).await, ErrorCode::Forbidden);
}

#[tokio::test]
async fn a_position_resumes_a_consumer_and_the_command() {
    let (dev, client) = with_orders().await;
    let orders = client.stream("orders");
    let first = orders.consumer().await.unwrap().next().await.unwrap().unwrap();
    assert_eq!((first.stream(), first.stream_offset()), (Some("orders"), Some(0)));

    let position: Position = first.position().to_string().parse().unwrap();
    assert_eq!(next(&mut orders.consumer().after(position).await.unwrap()).await, "b");
    assert_eq!(dev.run(&["read", "--stream", "orders", "--after", &position.to_string()]).expect(0).text(), "b\nc\n");

    orders.remove().await.unwrap();
    client.stream("orders").append(["x", "y"]).await.unwrap();
    assert_eq!(refusal(orders.consumer().after(position)).await, ErrorCode::Conflict);
}

#[tokio::test]
async fn a_trim_of_unread_records_is_an_error_unless_it_is_accepted() {
    let (_dev, client) = with_orders().await;
    let of_topic = || client.topic_consumer("orders").cursor("billing");
    billing(&client).await.unwrap().close().await.unwrap();
    client.stream("orders").trim(2).await.unwrap();

    assert_eq!(refusal(billing(&client)).await, ErrorCode::Trimmed);
    assert_eq!(refusal(of_topic()).await, ErrorCode::Trimmed);
    for builder in [billing(&client), of_topic()] {
        assert_eq!(next(&mut builder.skip_trimmed().manual().await.unwrap()).await, "c");
    }

    client.trim(2).await.unwrap();
    for builder in [client.stream("orders").consumer(), client.topic_consumer("orders"), client.consumer()] {
        assert_eq!(next(&mut builder.clone().await.unwrap()).await, "c");
        assert_eq!(next(&mut builder.cursor("new").await.unwrap()).await, "c");
    }
}

#[tokio::test]
async fn a_trim_that_overtakes_a_consumer_ends_it() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    create_topic(&client, "orders", 1).await;
    let mut consumers = Vec::new();
    for builder in [client.stream("orders").consumer(), client.topic_consumer("orders"), client.consumer()] {
        consumers.push(builder.await.unwrap());
    }

    // More than the windows of a consumer and its connection hold.
    let count = 40;
    for _ in 0..count {
        client.stream("orders").append([vec![0; 500_000]]).await.unwrap();
    }
    client.stream("orders").trim(count).await.unwrap();
    client.trim(count).await.unwrap();
    for consumer in &mut consumers {
        assert_eq!(failure(consumer).await.code(), ErrorCode::Trimmed);
    }
}

#[tokio::test]
async fn a_dropped_stream_ends_its_consumer() {
    let (_dev, client) = with_orders().await;
    let mut consumer = billing(&client).await.unwrap();
    let mut of_topic = client.topic_consumer("orders").await.unwrap();
    client.stream("orders").remove().await.unwrap();
    client.stream("orders").append(["x", "y", "z"]).await.unwrap();

    assert_eq!(failure(&mut consumer).await.code(), ErrorCode::NotFound);
    assert_eq!(failure(&mut of_topic).await.code(), ErrorCode::NotFound);
    assert_eq!(stored(&client).await, None);
}

#[tokio::test]
async fn a_commit_does_not_move_the_cursor_of_a_later_stream_with_the_same_name() {
    let (_dev, client) = with_orders().await;
    let mut consumer = billing(&client).manual().await.unwrap();
    next(&mut consumer).await;
    client.stream("orders").remove().await.unwrap();
    client.stream("orders").append(["x", "y", "z"]).await.unwrap();

    let invoice = Transaction::new().append("invoices", ["a"]);
    assert_eq!(consumer.commit_with(invoice).await.unwrap_err().code(), ErrorCode::NotFound);
    assert_eq!(stored(&client).await, None);
}

#[tokio::test]
async fn a_moved_cursor_ends_its_consumer() {
    let (_dev, client) = with_orders().await;
    let mut consumer = billing(&client).await.unwrap();
    client.stream("orders").cursor("billing").set(Start::Offset(1)).await.unwrap();
    consumer.next_batch(3).await.unwrap();

    assert_eq!(failure(&mut consumer).await.code(), ErrorCode::Conflict);
    assert_eq!(stored(&client).await, Some(1));

    let mut consumer = billing(&client).await.unwrap();
    client.stream("orders").cursor("billing").remove().await.unwrap();
    assert_eq!(failure(&mut consumer).await.code(), ErrorCode::Conflict);
}

#[tokio::test]
async fn a_commit_that_is_repeated_after_a_cancellation_is_stored_once() {
    let (_dev, client) = with_orders().await;
    let mut consumer = billing(&client).manual().await.unwrap();
    let invoice = |text| Transaction::new().append("invoices", [text]);

    next(&mut consumer).await;
    assert!(poll!(pin!(consumer.commit_with(invoice("a")))).is_pending());
    assert_eq!(consumer.commit_with(invoice("a")).await.unwrap().streams["invoices"].first, 0);

    next(&mut consumer).await;
    assert!(poll!(pin!(consumer.commit_with(invoice("b")))).is_pending());
    assert_eq!(consumer.commit_with(invoice("b again")).await.unwrap_err().code(), ErrorCode::Usage);
    assert_eq!(next(&mut consumer).await, "c");
    assert_eq!(close_and_read(&client, "invoices").await, ["a", "b"]);
}

/// Copies a directory of the cluster while its only node is stopped.
fn copy_over(dev: &mut Dev, from: &str, to: &str) {
    dev.kill("n1");
    let _ = std::fs::remove_dir_all(dev.dir.join(to));
    let copied = Command::new("cp").arg("-a").args([from, to]).current_dir(&dev.dir).status();
    assert!(copied.expect("cp runs").success());
    dev.start_node("n1");
}

#[tokio::test]
async fn a_consumer_notices_that_its_cluster_went_back_to_a_copy() {
    let (mut dev, client) = with_orders().await;
    copy_over(&mut dev, "n1", "copy");

    client.stream("orders").append(["lost"]).await.unwrap();
    let mut consumers = Vec::new();
    for builder in [client.stream("orders").consumer(), client.topic_consumer("orders"), client.consumer()] {
        let mut consumer = builder.await.unwrap();
        while next(&mut consumer).await != "lost" {}
        consumers.push(consumer);
    }

    copy_over(&mut dev, "copy", "n1");
    connect(&dev.client).await.stream("orders").append(["other", "later"]).await.unwrap();
    for consumer in &mut consumers {
        assert_eq!(timeout(PATIENCE, consumer.next()).await.unwrap().unwrap_err().code(), ErrorCode::Conflict);
    }
}

#[tokio::test]
async fn a_commit_of_records_that_a_restore_has_lost_does_not_pass_their_successors() {
    let (mut dev, client) = with_orders().await;
    let mut of_stream = billing(&client).manual().await.unwrap();
    let mut of_topic = client.topic_consumer("orders").cursor("copier").manual().await.unwrap();
    let mut of_log = client.consumer().cursor("log").manual().await.unwrap();
    copy_over(&mut dev, "n1", "copy");

    client.stream("orders").append(["lost"]).await.unwrap();
    for consumer in [&mut of_stream, &mut of_topic, &mut of_log] {
        while next(consumer).await != "lost" {}
    }
    copy_over(&mut dev, "copy", "n1");
    let client = connect(&dev.client).await;
    client.stream("orders").append(["other", "later"]).await.unwrap();

    let invoice = Transaction::new().append("invoices", ["lost"]);
    assert_eq!(of_topic.commit_with(invoice).await.unwrap_err().code(), ErrorCode::Conflict);
    assert_eq!(of_stream.commit().await.unwrap_err().code(), ErrorCode::Conflict);
    assert_eq!(of_log.commit().await.unwrap_err().code(), ErrorCode::Conflict);
    assert_eq!(stored(&client).await, Some(0));
}

#[tokio::test]
async fn a_topic_has_a_cursor_in_each_partition_also_in_later_ones() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    create_topic(&client, "orders", 2).await;
    let mut consumer = client.topic_consumer("orders").cursor("billing").await.unwrap();

    client.stream("orders").set_partitions(40).await.unwrap();
    let records = Vec::from_iter((0..400).map(|number| NewRecord::new("order").key(number.to_string())));
    client.topic_writer("orders").append(records).await.unwrap();
    for _ in 0..400 {
        next(&mut consumer).await;
    }

    consumer.commit().await.unwrap();
    assert_eq!(client.topic_cursor("orders", "billing").info().await.unwrap().unwrap().lag, 0);
}

#[tokio::test]
async fn a_standby_goes_on_where_the_holder_has_closed() {
    let (_dev, client) = with_orders().await;
    let mut holder = billing(&client).exclusive("billing", HOUR).await.unwrap();
    assert_eq!([next(&mut holder).await, next(&mut holder).await], ["a", "b"]);

    let mut standby = billing(&client).exclusive("billing", HOUR).await.unwrap();
    assert!(poll!(pin!(standby.next())).is_pending());
    assert_eq!(*standby.state().borrow(), ConsumerState::Standby);

    holder.close().await.unwrap();
    assert_eq!([next(&mut standby).await, next(&mut standby).await], ["b", "c"]);
    let mut state = standby.state();
    tokio::select! {
        record = standby.next() => panic!("{record:?}"),
        live = timeout(PATIENCE, state.wait_for(|state| *state == ConsumerState::Live)) => assert!(live.is_ok()),
    }
}

#[tokio::test]
async fn a_refused_line_keeps_the_deliveries_uncommitted_and_a_cancelled_commit_is_finished() {
    let (_dev, client) = with_orders().await;
    let mut consumer = billing(&client).manual().await.unwrap();
    let invoice = |stream, text| Transaction::new().append(stream, [text]);

    assert_eq!(next(&mut consumer).await, "a");
    assert_eq!(consumer.commit_with(invoice("missing", "a")).await.unwrap_err().code(), ErrorCode::NotFound);
    assert_eq!(consumer.next().await.unwrap_err().code(), ErrorCode::Usage);
    assert_eq!(stored(&client).await, Some(0));
    assert!(poll!(pin!(consumer.commit_with(invoice("invoices", "a")))).is_pending());
    assert_eq!(next(&mut consumer).await, "b");
    assert_eq!(stored(&client).await, Some(1));

    // Nobody sees this refusal, so a later commit would pass b without its invoice.
    assert!(poll!(pin!(consumer.commit_with(invoice("missing", "b")))).is_pending());
    assert_eq!(consumer.next().await.unwrap_err().code(), ErrorCode::NotFound);
    assert_eq!(consumer.commit().await.unwrap_err().code(), ErrorCode::NotFound);
    assert_eq!(close_and_read(&client, "invoices").await, ["a"]);
}

#[tokio::test]
async fn the_cursor_follows_a_handler_that_blocks_the_runtime() {
    let (dev, client) = with_orders().await;
    let records = 120;
    client.stream("orders").append(vec!["order"; records]).await.unwrap();

    // The handler blocks in the command, and no call of `next` has to wait for a record.
    let mut consumer = billing(&client).await.unwrap();
    for _ in 0..records {
        next(&mut consumer).await;
        std::thread::sleep(Duration::from_millis(50));
        if dev.run(&["cursor", "get", "billing", "--stream", "orders"]).expect(0).text().trim() != "0" {
            return;
        }
    }
    panic!("the cursor has not moved");
}

#[tokio::test]
async fn an_exclusive_consumer_shows_an_outage_that_outlasts_its_lock() {
    let (mut dev, client) = with_orders().await;
    let ttl = Duration::from_secs(2);
    let mut consumer = billing(&client).manual().exclusive("billing", ttl).await.unwrap();
    assert_eq!(consumer.next_batch(3).await.unwrap().len(), 3);

    dev.kill("n1");
    let mut state = consumer.state();
    let has_lost_lock = |state: &ConsumerState| matches!(state, ConsumerState::Reconnecting(cause) if cause.code() == ErrorCode::SessionExpired);
    timeout(PATIENCE, state.wait_for(has_lost_lock)).await.unwrap().unwrap();

    dev.start_node("n1");
    connect(&dev.client).await.stream("orders").append(["d"]).await.unwrap();
    assert_eq!(next(&mut consumer).await, "d");
    timeout(PATIENCE, state.wait_for(|state| !matches!(state, ConsumerState::Reconnecting(_)))).await.unwrap().unwrap();
}

#[tokio::test]
async fn an_entry_with_very_many_records_is_delivered_whole() {
    let (_dev, client) = with_orders().await;
    client.stream("many").append(vec![""; 40_000]).await.unwrap();
    let mut consumer = client.topic_consumer("many").await.unwrap();
    for offset in 0..40_000 {
        assert_eq!(consumer.next().await.unwrap().unwrap().stream_offset(), Some(offset));
    }
}
