//! One case for each numeric argument or field.

use std::time::Duration;

use futures_util::future::join_all;
use graven::{
    AppendOptions, Change, Client, ClientConfig, ConnectError, Due, If, Keep, Mtu, NamedStream, SnapshotInfo, Start,
    StreamAttributes, StreamChanges, StreamRetention, SubscribeOptions, Subscription, Task, Transaction, WorkOptions,
};
use graven_frame::Chain;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::{Case, Done, Input};

/// How long a case polls a call that may rightly wait for ever.
const GLANCE: Duration = Duration::from_millis(100);

/// Makes a case of each future, named by its source text.
macro_rules! cases {
    ($input:ident, [$($call:expr),* $(,)?]) => {
        &[$(Case {
            name: stringify!($call),
            run: |$input| Box::pin(async move { $call.await.map(drop).map_err(Into::into) }),
        }),*]
    };
}

/// The last group changes the whole log.
pub(super) const GROUPS: &[&[Case]] = &[CONFIG, WRITES, STREAMS, READS, CURSORS, SESSIONS, SNAPSHOTS, LOG];

const CONFIG: &[Case] = cases!(
    input,
    [
        configure(input, |config| config.timeout = input.duration()),
        configure(input, |config| config.max_record_bytes = input.size()),
        configure(input, |config| config.window_bytes = input.size()),
        configure(input, |config| config.mtu = Mtu::AtMost(input.number.try_into().unwrap_or(u16::MAX))),
    ]
);

const WRITES: &[Case] = cases!(
    input,
    [
        append(input, AppendOptions { expect: Some(input.number), fence: None }),
        input.stream.schedule(input.duration(), ["a"]),
        input.stream.schedule(input.time(), ["a"]),
        input.stream.schedule(Due::AtMs(input.number), ["a"]),
        input.client.topic_writer(&input.name).schedule(Due::InMs(input.number), ["a"]),
        input.client.put(&input.name, "a", If::Revision(input.number)),
        input.client.delete(&input.name, If::Revision(input.number)),
        input.client.apply([Change::put(&input.name, "a").at(input.number)]),
        input.client.transact(transaction(input).expect(input.stream.name(), input.number)),
        input.client.transact(transaction(input).expect_key(&input.name, input.number)),
        input.client.transact(transaction(input).advance(input.stream.name(), "c", 0..input.number)),
        input.client.transact(transaction(input).advance(input.stream.name(), "c", input.number..1)),
        input.client.transact(Transaction::new().schedule(input.stream.name(), input.duration(), ["a"])),
        input.client.transact(Transaction::new().schedule_topic(input.stream.name(), input.time(), ["a"])),
    ]
);

const STREAMS: &[Case] = cases!(
    input,
    [
        new_stream(input).create(StreamAttributes { ttl_seconds: Some(input.narrow()), ..Default::default() }),
        new_stream(input).create(StreamAttributes { expires_ms: Some(input.number), ..Default::default() }),
        new_stream(input).create_partitioned(Default::default(), Default::default(), input.narrow()),
        new_stream(input).create_compacted(Default::default(), Default::default(), input.narrow()),
        retain(input, Keep::For(input.duration()), None),
        retain(input, Keep::AfterRead(input.duration()), None),
        retain(input, Keep::Forever, Some(input.number)),
        input.stream.set(StreamChanges { ttl_seconds: Some(Some(input.narrow())), ..Default::default() }),
        input.stream.set_partitions(input.narrow()),
        input.stream.trim(input.number),
        input.client.topic_writer(input.stream.name()).partition(input.narrow()),
    ]
);

const READS: &[Case] = cases!(
    input,
    [
        subscribe(input, |options| options.start = Start::Offset(input.number)),
        subscribe(input, |options| options.start = Start::Last(input.number)),
        subscribe(input, |options| options.start = Start::Time(input.number)),
        subscribe(input, |options| options.until = Some(input.number)),
        subscribe(input, |options| options.window_bytes = input.size()),
        subscribe(input, |options| options.stream_id = Some(input.number)),
        subscribe_partitions(input),
        timeout(GLANCE, input.client.watch("", input.number).await?.next()),
    ]
);

const CURSORS: &[Case] = cases!(
    input,
    [
        input.client.cursor(&input.name).advance(input.number),
        input.client.cursor(&input.name).set(input.number),
        input.client.topic_cursor(input.stream.name(), "c").partition(input.narrow()),
        move_cursor(input),
        start_cursors(input, Start::Offset(input.number)),
        start_cursors(input, Start::Last(input.number)),
        start_cursors(input, Start::Time(input.number)),
        take(input, |options| options.batch = input.narrow()).await?.ack(),
        take(input, |options| options.lease = input.duration()).await?.ack(),
        take(input, |options| options.attempts = input.narrow()).await?.fail("no"),
        take(input, |options| options.retry = input.duration()).await?.fail("no"),
        take(input, |_| {}).await?.release(input.duration()),
    ]
);

const SESSIONS: &[Case] = cases!(
    input,
    [
        input.client.session(input.duration()),
        input.client.session(Duration::from_secs(10)).await?.put(&input.name, "a", If::Revision(input.number)),
        input.client.renew_session(input.number),
        input.client.end_session(input.number),
        append(input, input.client.under_lock(input.number).await?),
    ]
);

const SNAPSHOTS: &[Case] = cases!(
    input,
    [
        input.client.put_snapshot(&input.name, input.number, &b"a"[..]),
        input.client.put_snapshot_sized(&input.name, 1, Some(input.number), &b"a"[..]),
        input.client.own_state(None, input.number),
        read_snapshot(input, |info| info.id = input.number),
        read_snapshot(input, |info| info.bytes = input.number),
        read_snapshot(input, |info| info.offset = input.number),
        read_snapshot(input, |info| info.digest = input.number),
        read_snapshot(input, |info| info.timestamp = input.number),
        skip_in_backup(input),
        input.client.backup(None).await?.continue_after(input.number, Chain(input.number)),
    ]
);

const LOG: &[Case] = cases!(
    input,
    [
        append(input, AppendOptions { expect: None, fence: Some(input.number) }),
        input.client.set_fence(input.number),
        input.client.trim(input.number),
    ]
);

/// Makes one call of each kind with a changed configuration.
async fn configure(input: &Input, change: impl FnOnce(&mut ClientConfig)) -> Done {
    let mut config = input.config.clone();
    change(&mut config);
    let _ = Client::connect(config.clone()).await;
    let client = Client::lazy(config)?;
    let stream = client.stream(input.stream.name());

    let _ = client.append(["a"]).await;
    let _ = stream.append_with(["a"], AppendOptions { expect: Some(2), fence: None }).await;
    let _ = client.topic_writer(&input.name).append(["a"]).await;
    let _ = client.transact(transaction(input)).await;
    let _ = client.put(&input.name, "a", If::Any).await;
    let _ = client.watch(&input.name, 0).await;
    let _ = client.put_snapshot(&input.name, 1, &b"a"[..]).await;
    let _ = client.get_snapshot(&input.name).await;
    let _ = input.client.drop_snapshot(&input.name).await;
    let _ = client.backup(None).await;
    client.status().await;

    glance_at(stream.subscribe(Start::Beginning).await?).await;
    stream.work("c").await?.take(true).await?;
    client.session(Duration::from_secs(10)).await?.lock(&input.name).await?.release().await;

    let appender = client.appender().await?;
    appender.send(["a"]).await?;
    appender.send(["b"]).await?;
    appender.finish().await?;
    client.close().await;
    Ok(())
}

async fn append(input: &Input, options: AppendOptions) -> Done {
    let records = ["a", "b"];
    let _ = input.client.append_with(records, options).await;
    let _ = input.stream.append_with(records, options).await;
    let _ = new_stream(input).append_with(records, options).await;

    for appender in
        [input.client.topic_appender(&input.name).await, input.stream.appender().await].into_iter().flatten()
    {
        let _ = appender.send_with(records, options).await;
        let _ = appender.finish().await;
    }

    let appender = input.client.appender().await?;
    appender.send_with(records, options).await?;
    appender.finish().await?;
    Ok(())
}

fn transaction(input: &Input) -> Transaction {
    Transaction::new().append(input.stream.name(), ["a", "b"])
}

fn new_stream(input: &Input) -> NamedStream {
    input.client.stream(&input.name)
}

async fn retain(input: &Input, keep: Keep, keep_bytes: Option<u64>) -> Done {
    let _ = new_stream(input).create_with(StreamAttributes::default(), StreamRetention { keep, keep_bytes }).await;
    input.stream.set(StreamChanges { keep: Some(keep), keep_bytes: Some(keep_bytes), ttl_seconds: None }).await?;
    input.stream.cursor("c").advance(1).await?;
    input.stream.details().await?;
    Ok(())
}

async fn subscribe(input: &Input, change: impl FnOnce(&mut SubscribeOptions)) -> Done {
    let mut options = SubscribeOptions::new(Start::Last(2));
    change(&mut options);
    let mut replay = options.clone();
    replay.moving_end = true;

    let subscriptions = [
        input.client.subscribe_with(options.clone()).await,
        input.client.subscribe_topic(input.stream.name(), options.clone()).await,
        input.client.subscribe_prefix(input.stream.name(), options.clone()).await,
        input.stream.subscribe_with(options).await,
        input.stream.subscribe_with(replay).await,
    ];
    join_all(subscriptions.into_iter().flatten().map(glance_at)).await;
    Ok(())
}

async fn subscribe_partitions(input: &Input) -> Done {
    let options = SubscribeOptions::new(Start::Beginning);
    glance_at(input.client.subscribe_partitions(input.stream.name(), vec![input.number], options).await?).await;
    Ok(())
}

async fn glance_at(mut items: Subscription) {
    let _ = timeout(GLANCE, async { while items.next().await.is_some() {} }).await;
}

async fn move_cursor(input: &Input) -> Done {
    let cursor = input.stream.cursor("c");
    cursor.create(Start::Beginning).await?;
    let _ = cursor.advance_from(0, input.number).await;
    let _ = cursor.advance_from(input.number, 1).await;
    let _ = cursor.retry(&[input.number]).await;
    let _ = cursor.skip(&[input.number]).await;
    cursor.advance(input.number).await?;
    Ok(())
}

async fn start_cursors(input: &Input, start: Start) -> Done {
    let of_stream = input.stream.cursor("of-stream");
    let _ = of_stream.create(start.clone()).await;
    let _ = of_stream.set(start.clone()).await;

    let of_topic = input.client.topic_cursor(input.stream.name(), "of-topic");
    let _ = of_topic.create(start.clone()).await;
    let _ = of_topic.set(start.clone()).await;

    take(input, |options| options.start = start).await.map(drop)
}

/// Fails a task of the topic's queue, and returns one of the stream's queue.
async fn take(input: &Input, change: impl FnOnce(&mut WorkOptions)) -> Result<Task, Box<dyn std::error::Error>> {
    let mut options = WorkOptions::default();
    change(&mut options);

    if let Ok(mut work) = input.client.topic_cursor(input.stream.name(), "t").work_with(&options).await
        && let Ok((Some(task), _)) = work.take(false).await
    {
        let _ = task.fail("no").await;
    }

    let (task, _) = input.stream.work_with("c", &options).await?.take(false).await?;
    Ok(task.ok_or("no task")?)
}

async fn read_snapshot(input: &Input, change: impl FnOnce(&mut SnapshotInfo)) -> Done {
    let mut info = input.client.put_snapshot(&input.name, 1, &b"state"[..]).await?;
    change(&mut info);

    let _ = impatient_client(input)?.read_snapshot(info, None).read_to_end(&mut Vec::new()).await;
    Ok(input.client.drop_snapshot(&input.name).await?)
}

/// A client for calls that look for a node with the requested data until their timeout.
fn impatient_client(input: &Input) -> Result<Client, ConnectError> {
    let mut config = input.config.clone();
    config.timeout = Duration::from_secs(2);
    Client::lazy(config)
}

async fn skip_in_backup(input: &Input) -> Done {
    let mut backup = impatient_client(input)?.backup(None).await?;
    backup.skip_to(input.number, Chain(input.number))?;
    backup.next().await;
    Ok(())
}
