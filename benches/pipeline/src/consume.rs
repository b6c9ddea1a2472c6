//! Consumers. Each has a connection to every leader of its partitions.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _};

use crate::kafka::{Connection, FETCH, PATIENCE, check, now_ms, put_string, take_string};
use crate::{Lane, Result, Run, Tally};

/// The limits of a fetch, as most clients have them by default.
const FETCH_BYTES: i32 = 50 << 20;
const PARTITION_BYTES: i32 = 1 << 20;
const WAIT_MS: i32 = 500;

/// Consumers that share the partitions. They read from the start until the run is over and they
/// have all acknowledged records.
pub(crate) fn lanes<'a>(run: &'a Run<'a>, consumers: usize, tally: &'a Tally) -> Vec<Lane<'a>> {
    let mut lanes = Vec::<Lane<'a>>::new();
    for consumer in 0..consumers {
        for (address, partitions) in &run.topic.leaders {
            let own = partitions.iter().filter(|partition| **partition as usize % consumers == consumer);
            let next = Vec::from_iter(own.map(|partition| (*partition, 0)));
            lanes.push(Box::new(move || consume(run, address, next, tally)));
        }
    }
    lanes
}

fn consume(run: &Run<'_>, address: &str, mut next: Vec<(i32, u64)>, tally: &Tally) -> Result<()> {
    let mut connection = Connection::open(address)?;
    let mut progress = Instant::now();
    let lacks = |(partition, offset): &(i32, u64)| *offset < run.ends[*partition as usize].load(Ordering::SeqCst);

    while !next.is_empty() && (!run.is_over.load(Ordering::SeqCst) || next.iter().any(lacks)) {
        fetch(&mut connection, &run.topic.name, &mut next, &mut |records, age| {
            tally.add(run, records, age);
            progress = Instant::now();
        })?;
        if progress.elapsed() > PATIENCE {
            return Err("acknowledged records are missing".into());
        }
        // Clients rotate their partitions, so that the first ones do not fill every response.
        next.rotate_left(1);
    }
    Ok(())
}

/// Fetches once, and advances the offsets in `next`. Calls `deliver` with the number of new records
/// in each batch and the age of its first one.
pub(crate) fn fetch(
    connection: &mut Connection,
    topic: &str,
    next: &mut [(i32, u64)],
    deliver: &mut dyn FnMut(u64, Duration),
) -> Result<()> {
    let out = connection.begin(FETCH);
    // Not a replica; the wait; at least one byte; the limit.
    [-1, WAIT_MS, 1, FETCH_BYTES].into_iter().for_each(|number| out.put_i32(number));
    out.put_u8(0); // The isolation level.
    // No session; one topic.
    [0, -1, 1].into_iter().for_each(|number| out.put_i32(number));
    put_string(out, topic);
    out.put_i32(next.len() as i32);
    for (partition, offset) in &*next {
        out.put_i32(*partition);
        out.put_i32(-1); // The leader's epoch.
        out.put_u64(*offset);
        out.put_i64(-1); // The first offset, for replicas.
        out.put_i32(PARTITION_BYTES);
    }
    out.put_bytes(0, 4 + 2); // No forgotten topics and no rack.

    let mut from = &connection.call()?[4..];
    let now_ms = now_ms();
    check(from.get_i16(), "Fetch")?;
    let _session = from.get_i32();
    let _topics = from.get_i32();
    let _name = take_string(&mut from);

    for at in 0..from.get_i32() as usize {
        let partition = from.get_i32();
        check(from.get_i16(), "Fetch")?;
        // Brokers usually answer in the order of the request.
        let at = (at..next.len()).chain(0..at).find(|at| next[*at].0 == partition).ok_or("an unknown partition")?;

        from.advance(3 * 8);
        let aborted = from.get_i32().max(0) as usize;
        from.advance(16 * aborted + 4);
        let len = from.get_i32().max(0) as usize;
        let offset = &mut next[at].1;
        let mut batches = from.split_off(..len).ok_or("a response is cut short")?;

        // The last batch may be cut short.
        while batches.len() >= 12
            && let Some(mut batch) = batches.split_off(..12 + (&batches[8..]).get_u32() as usize)
        {
            let first = batch.get_u64();
            batch.advance(4 + 4 + 1 + 4 + 2);
            let end = first + 1 + u64::from(batch.get_u32());
            let timestamp_ms = batch.get_i64();
            if !(first..end).contains(offset) {
                return Err(format!("partition {partition} has the records {first}..{end} in place of {offset}").into());
            }
            deliver(end - *offset, Duration::from_millis((now_ms - timestamp_ms).max(0) as u64));
            *offset = end;
        }
    }
    Ok(())
}
