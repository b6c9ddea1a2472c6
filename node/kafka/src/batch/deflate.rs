//! Compresses the records of a fetched batch, according to the topic's `compression.type`.

use std::cell::RefCell;
use std::io::{self, Write as _};

use graven_protocol::topics::Settings;

use super::inflate::{XERIAL_MAGIC, ZSTD};

/// The block size that Kafka's Java clients use for snappy compression.
const XERIAL_BLOCK_BYTES: usize = 32 << 10;
/// The first version of Fetch whose clients decode zstd.
const ZSTD_FETCH_VERSION: i16 = 10;

thread_local! {
    static ZSTD_CONTEXT: RefCell<zstd_safe::CCtx<'static>> = RefCell::default();
}

/// Kafka's id of the codec in a topic's `compression.type`; 0 for none.
pub(crate) fn codec_of(settings: &Settings) -> i16 {
    let name = settings.get("compression.type").map(|name| name.trim());
    (1..).zip(["gzip", "snappy", "lz4", "zstd"]).find(|(_, known)| name == Some(known)).map_or(0, |(codec, _)| codec)
}

/// Returns `codec`, or no compression if a client of this Fetch version cannot decode that codec.
pub(crate) fn for_version(codec: i16, version: i16) -> i16 {
    if codec == ZSTD && version < ZSTD_FETCH_VERSION { 0 } else { codec }
}

/// Compresses `records` at the codec's fastest level; `None` if they would not shrink.
pub(crate) fn deflate(codec: i16, records: &[u8]) -> Option<Vec<u8>> {
    let deflated = match codec {
        1 => gzip(records),
        2 => snappy(records),
        3 => lz4(records),
        ZSTD => zstd(records),
        _ => return None,
    };
    deflated.ok().filter(|bytes| bytes.len() < records.len())
}

fn gzip(records: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(records)?;
    encoder.finish()
}

fn snappy(records: &[u8]) -> io::Result<Vec<u8>> {
    let mut out = [XERIAL_MAGIC, &[0, 0, 0, 1, 0, 0, 0, 1]].concat();
    let mut encoder = snap::raw::Encoder::new();
    for block in records.chunks(XERIAL_BLOCK_BYTES) {
        let block = encoder.compress_vec(block)?;
        out.extend((block.len() as u32).to_be_bytes());
        out.extend(block);
    }
    Ok(out)
}

fn lz4(records: &[u8]) -> io::Result<Vec<u8>> {
    // Java's clients decode only independent lz4 blocks, which are the default.
    let frame = lz4_flex::frame::FrameInfo::new().block_size(lz4_flex::frame::BlockSize::Max64KB);
    let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(frame, Vec::new());
    encoder.write_all(records)?;
    Ok(encoder.finish()?)
}

fn zstd(records: &[u8]) -> io::Result<Vec<u8>> {
    let mut out = Vec::with_capacity(zstd_safe::compress_bound(records.len()));
    let written = ZSTD_CONTEXT.with_borrow_mut(|context| context.compress(&mut out, records, 1));
    written.map_err(|code| io::Error::other(zstd_safe::get_error_name(code)))?;
    Ok(out)
}
