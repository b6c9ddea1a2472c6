//! Producers. Each has a connection to every leader, and fills the partitions round-robin.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _};

use crate::kafka::{Connection, PATIENCE, PRODUCE, check, now_ms, put_string, take_string};
use crate::{Lane, Options, Result, Run, WARM_UP};

/// Requests in flight on a connection: the most that an idempotent producer may have.
const IN_FLIGHT: usize = 5;
/// Bytes of records in the requests that a producer sends to all leaders at once. A batch of this
/// size stays below Kafka's default limit.
const REQUEST_BYTES: usize = 800 << 10;
/// Maximum number of encoded sets of records that a connection keeps.
const BODIES_MAX: usize = 64;
const ZSTD: i16 = 4;

pub(crate) fn lanes<'a>(run: &'a Run<'a>) -> Vec<Lane<'a>> {
    let leaders = (0..run.options.producers).flat_map(|_| &run.topic.leaders);
    leaders.map(|(address, partitions)| Box::new(move || produce(run, address, partitions)) as Lane<'a>).collect()
}

/// A request in flight: when its oldest record was due, and the records for each partition.
type Sent = (Instant, Vec<(i32, u64)>);

fn produce(run: &Run<'_>, address: &str, partitions: &[i32]) -> Result<()> {
    let mut connection = Connection::open(address)?;
    let id = connection.producer_id()?;
    let responses = connection.try_clone()?;

    let (sent, unanswered) = mpsc::channel();
    let (answered, permits) = mpsc::channel();
    (0..IN_FLIGHT).try_for_each(|_| answered.send(()))?;

    let producer = Producer { run, partitions, id, records: 0, bodies: HashMap::new() };
    std::thread::scope(|scope| {
        let reader = scope.spawn(move || acknowledge(run, responses, unanswered, &answered));
        let written = producer.send_all(&mut connection, sent, &permits);
        reader.join().map_err(|_| "a thread has panicked")?.and(written)
    })
}

struct Producer<'a> {
    run: &'a Run<'a>,
    partitions: &'a [i32],
    id: i64,
    /// The number of records sent, from which the next partition and all sequence numbers follow.
    records: u64,
    /// Encoded records, by their number.
    bodies: HashMap<u64, Vec<u8>>,
}

impl Producer<'_> {
    /// At a fixed rate, a latency counts from the time when the record was due.
    fn send_all(mut self, connection: &mut Connection, sent: Sender<Sent>, permits: &Receiver<()>) -> Result<()> {
        let Run { options, begun, is_over, .. } = self.run;
        let started = Instant::now();
        let share = self.partitions.len() as f64 / options.partitions as f64;
        let rate = options.rate as f64 * share / options.producers as f64;
        let most = ((REQUEST_BYTES / options.size.max(1)) as f64 * share).ceil().max(1.0) as u64;

        while permits.recv().is_ok() && begun.elapsed() < WARM_UP + options.duration && !is_over.load(Ordering::SeqCst)
        {
            let mut due = Instant::now();
            let mut count = most;
            if options.rate > 0 {
                due = started + Duration::from_secs_f64(self.records as f64 / rate);
                std::thread::sleep((due + options.linger).saturating_duration_since(Instant::now()));
                count = (1 + (due.elapsed().as_secs_f64() * rate) as u64).min(most);
            }

            let batches = self.encode(connection.begin(PRODUCE), count, now_ms() - due.elapsed().as_millis() as i64)?;
            sent.send((due, batches))?;
            connection.send()?;
        }
        Ok(())
    }

    /// Encodes a request with the next `count` records. Returns their number in each partition.
    fn encode(&mut self, out: &mut Vec<u8>, count: u64, timestamp_ms: i64) -> Result<Vec<(i32, u64)>> {
        let all = self.partitions.len() as u64;
        let mut batches = Vec::new();

        out.put_i16(-1); // No transaction.
        out.put_i16(-1); // Acknowledged by all replicas in sync.
        out.put_i32(PATIENCE.as_millis() as i32);
        out.put_i32(1);
        put_string(out, &self.run.topic.name);
        out.put_i32(count.min(all) as i32);

        for at in 0..count.min(all) {
            let first = self.records + at;
            let records = (count - at).div_ceil(all);
            let partition = self.partitions[(first % all) as usize];
            out.put_i32(partition);
            self.put_batch(out, (first / all) as i32, records, timestamp_ms)?;
            batches.push((partition, records));
        }
        self.records += count;
        Ok(batches)
    }

    fn put_batch(&mut self, out: &mut Vec<u8>, sequence: i32, records: u64, timestamp_ms: i64) -> Result<()> {
        if !self.bodies.contains_key(&records) {
            if self.bodies.len() >= BODIES_MAX {
                self.bodies.clear();
            }
            self.bodies.insert(records, encode_records(records, self.run.options)?);
        }
        let body = &self.bodies[&records];

        out.put_i32(61 + body.len() as i32);
        out.put_i64(0); // The first offset.
        out.put_i32(49 + body.len() as i32);
        out.put_i32(-1); // The leader's epoch.
        out.put_i8(2); // The format.
        out.put_u32(0);

        let covered = out.len();
        out.put_i16(if self.run.options.is_zstd { ZSTD } else { 0 });
        out.put_i32(records as i32 - 1);
        out.put_i64(timestamp_ms);
        out.put_i64(timestamp_ms);
        out.put_i64(self.id);
        out.put_i16(0); // The producer's epoch.
        out.put_i32(sequence);
        out.put_i32(records as i32);
        out.put_slice(body);

        let crc = crc32c::crc32c(&out[covered..]);
        out[covered - 4..covered].copy_from_slice(&crc.to_be_bytes());
        Ok(())
    }
}

fn acknowledge(run: &Run<'_>, mut connection: Connection, sent: Receiver<Sent>, answered: &Sender<()>) -> Result<()> {
    for (due, batches) in sent {
        let mut from = &connection.receive()?[4..];
        take_string(&mut from);
        for _ in 0..from.get_i32() {
            let _partition = from.get_i32();
            let error = from.get_i16();
            check(error, "Produce")?;
            from.advance(3 * 8);
        }

        for (partition, records) in &batches {
            run.ends[*partition as usize].fetch_add(*records, Ordering::SeqCst);
        }
        run.published.add(run, batches.iter().map(|(_, records)| records).sum(), due.elapsed());
        // Fails after the last request has been sent.
        let _ = answered.send(());
    }
    Ok(())
}

/// The records of a batch, each with a key of eight bytes.
fn encode_records(count: u64, options: &Options) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    let mut record = Vec::new();
    let mut random = count;
    for number in 0..count {
        record.clear();
        record.extend([0, 0]); // No attributes, and the batch's timestamp.
        put_varint(&mut record, number);
        put_varint(&mut record, 8);
        record.put_u64(number);
        put_varint(&mut record, options.size as u64);
        record.extend(event(&mut random, options.size));
        record.push(0); // No headers.
        put_varint(&mut out, record.len() as u64);
        out.extend_from_slice(&record);
    }

    if !options.is_zstd {
        return Ok(out);
    }
    let mut compressed = Vec::with_capacity(zstd_safe::compress_bound(out.len()));
    zstd_safe::compress(&mut compressed, &out, 3).map_err(zstd_safe::get_error_name)?;
    Ok(compressed)
}

/// Text like an application's JSON, cut at `size` bytes.
fn event(state: &mut u64, size: usize) -> Vec<u8> {
    let mut below = |limit: u64| {
        // Knuth's linear congruential generator.
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*state >> 24) % limit
    };

    let mut text = format!(r#"{{"order":"{:010x}","account":{},"lines":["#, below(1 << 40), below(100_000));
    while text.len() < size {
        let state = ["reserved", "picked", "packed", "delivered", "returned"][below(5) as usize];
        let article = below(5000);
        let units = 1 + below(4);
        let cents = below(20_000);
        text += &format!(r#"{{"state":"{state}","article":"A-{article:05}","units":{units},"cents":{cents}}},"#);
    }
    text.truncate(size);
    text.into_bytes()
}

/// Writes a number that is not negative in Kafka's zigzag encoding.
fn put_varint(out: &mut Vec<u8>, number: u64) {
    let mut rest = number << 1;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}
