//! A Kafka producer whose sequence numbers wrap, and one with a large batch. The other tests of the
//! Kafka port are in `tests/kafka`; these need the log's format or the node's threads.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use graven_frame::{Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
use graven_net::protocol::record_meta::{put_bytes, put_varint};
use graven_net::protocol::streams::{Producer, STREAM_BIT, StreamHead};
use graven_wal::{LogBase, Options, RealDisk, Wal};

use crate::common::{Dev, PATIENCE, connect};

const TOPIC: &str = "orders";
const PRODUCER: u64 = 7;
const LAST_SEQUENCE: u32 = (1 << 31) - 1;
const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;

/// Writes the first record of `stream` into the log of a stopped node, as the producer's batch with
/// the number `sequence`. Clients begin at 0, and the wrap is 2^31 records from there.
fn forge_first_batch(dir: &Path, stream: u64, sequence: u32) {
    // Opening extends each spare segment to this size.
    let options = Options { segment_bytes: 1 << 20, ..Options::default() };
    let (mut wal, found) = Wal::open(RealDisk::open(dir), options).expect("whole");
    let last = wal.reader().header(found.last_index).expect("readable");
    let producer = Some(Producer::of_kafka(PRODUCER, 0, sequence));
    let head = StreamHead { name: TOPIC.to_owned(), producer, ..StreamHead::default() };
    let mut builder = GroupBuilder::new();
    builder.push(&head.encode(), b"forged").expect("small");
    let group = builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | stream), ..GroupHeaderSpec::default() });
    let LogBase { index, term, next_offset: base_offset, timestamp_ms, chain, .. } = LogBase::after(&last);
    let spec = HeaderSpec { kind: Kind::Records, term, index: index + 1, base_offset, count: 1, timestamp_ms };
    wal.append(&[Frame::seal(spec, chain, group.body().clone(), group.crc())]).expect("room");
    wal.sync().expect("no fault");
    wal.close().expect("no fault");
}

/// A `Produce` request of version 3 with one batch. Each character of `values` is a record.
fn request(sequence: u32, values: &str) -> Vec<u8> {
    // The part of the batch that its checksum covers: no attributes, no timestamps, epoch 0.
    let mut covered = vec![0; 2];
    covered.put_u32(values.len() as u32 - 1);
    covered.put_bytes(0, 16);
    covered.put_u64(PRODUCER);
    covered.put_u16(0);
    covered.put_u32(sequence);
    covered.put_u32(values.len() as u32);
    for (number, value) in (0..).zip(values.bytes()) {
        let mut record = vec![0; 2];
        put_varint(number, &mut record);
        put_bytes(None, &mut record);
        put_bytes(Some(&[value]), &mut record);
        record.push(0);
        put_bytes(Some(&record), &mut covered);
    }
    // API 0, version 3, correlation id 0, no client id, no transaction, all acks.
    let mut out = vec![0, 0, 0, 3, 0, 0, 0, 0, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF];
    out.put_u32(PATIENCE.as_millis() as u32);
    out.put_u32(1);
    out.put_u16(TOPIC.len() as u16);
    out.put_slice(TOPIC.as_bytes());
    let (partitions, partition, leader_epoch, format) = (1, 0, -1, 2);
    let batch_bytes = 21 + covered.len() as u32;
    out.put_u32(partitions);
    out.put_u32(partition);
    out.put_u32(batch_bytes);
    // The batch begins with an offset, and the length of what follows.
    out.put_u64(0);
    out.put_u32(batch_bytes - 12);
    out.put_i32(leader_epoch);
    out.put_u8(format);
    out.put_u32(crc32c::crc32c(&covered));
    [&((out.len() + covered.len()) as u32).to_be_bytes()[..], &out, &covered].concat()
}

/// Sends all batches before it reads an answer. Returns the offset or the error code of each.
fn produce(dev: &Dev, batches: &[(u32, &str)]) -> Vec<Result<u64, i16>> {
    let mut socket = TcpStream::connect(("127.0.0.1", dev.base_port + 3)).expect("the Kafka port is open");
    socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    for (sequence, values) in batches {
        socket.write_all(&request(*sequence, values)).expect("sent");
    }
    // After the length, the correlation id, the topic and the partition's number.
    let error_at = 4 + 4 + 4 + 2 + TOPIC.len() + 4 + 4;
    let mut answers = Vec::new();
    for _ in batches {
        let mut response = vec![0; error_at + 2 + 8 + 8 + 4];
        socket.read_exact(&mut response).expect("a response");
        let mut fields = &response[error_at..];
        let (error, offset) = (fields.get_i16(), fields.get_u64());
        answers.push(if error == 0 { Ok(offset) } else { Err(error) });
    }
    answers
}

#[tokio::test]
async fn batches_around_the_wrap_of_their_sequence_are_stored_once() {
    let mut dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", TOPIC]).expect(0);
    let stream = connect(&dev.client).await.stream(TOPIC).info().await.expect("answered").expect("created").id;
    dev.stop();
    forge_first_batch(&dev.dir.join("n1/data"), stream, LAST_SEQUENCE - 4);
    dev.resume(&[]).expect("starts");
    let read = |dev: &Dev| dev.run(&["read", "--stream", TOPIC]).expect(0).text().replace('\n', " ");
    assert_eq!(read(&dev), "forged ");

    let batches = [(LAST_SEQUENCE - 3, "a"), (LAST_SEQUENCE - 2, "b"), (LAST_SEQUENCE - 1, "cde"), (1, "f"), (2, "g")];
    let offsets = [1, 2, 3, 6, 7].map(Ok);
    assert_eq!(produce(&dev, &batches), offsets);
    dev.kill("n1");
    dev.start_node("n1");
    assert_eq!(read(&dev), "forged a b c d e f g ");
    assert_eq!(produce(&dev, &batches), offsets, "the retries");
    assert_eq!(produce(&dev, &[(4, "early"), (3, "h")]), [Err(OUT_OF_ORDER_SEQUENCE_NUMBER), Ok(8)]);
    assert_eq!(read(&dev), "forged a b c d e f g h ");
}

#[cfg(all(feature = "all-tests", target_os = "linux"))]
#[test]
fn a_large_batch_is_decoded_beside_the_thread_of_the_port() {
    let dev = Dev::start(1, &["limits.port_threads=1"]);
    dev.run(&["stream", "create", TOPIC]).expect(0);
    let values = "x".repeat(500_000);
    let batches = [(0, &values[..]), (500_000, "y")];
    crate::costs::assert_spares(&dev, "kafka", || assert_eq!(produce(&dev, &batches), [Ok(0), Ok(500_000)]));
}
