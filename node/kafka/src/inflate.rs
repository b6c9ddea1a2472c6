//! Decompresses the records of a batch, up to a limit.

use std::borrow::Cow;
use std::io::{self, Read};

use flate2::bufread::MultiGzDecoder;
use lz4_flex::frame::FrameDecoder;
use ruzstd::decoding::StreamingDecoder;

use super::errors::{Code, Error};

/// The number of zstd in a batch's attributes.
pub(crate) const ZSTD: i16 = 4;
/// Java's clients frame snappy like the library of xerial: these bytes and two version numbers,
/// then blocks with their lengths.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";

/// Returns the bytes that `codec` has compressed into `bytes`. Fails if they exceed `limit`.
pub(crate) fn inflate(codec: i16, mut bytes: &[u8], limit: usize) -> Result<Cow<'_, [u8]>, Error> {
    let mut out = Vec::new();
    let inflated = match codec {
        0 => return Ok(Cow::Borrowed(bytes)),
        1 => read(MultiGzDecoder::new(bytes), &mut out, limit),
        2 => snappy(bytes, &mut out, limit),
        3 => read(FrameDecoder::new(bytes), &mut out, limit),
        ZSTD => zstd(&mut bytes, &mut out, limit),
        _ => return Err(Code::UnsupportedCompressionType.because(format!("there is no codec {codec}"))),
    };
    match inflated {
        Ok(()) => Ok(Cow::Owned(out)),
        Err(cause) if cause.kind() == io::ErrorKind::FileTooLarge => {
            Err(Code::MessageTooLarge.because(format!("the batch has more than {limit} bytes when it is decompressed")))
        }
        Err(cause) => Err(Code::CorruptMessage.because(format!("the batch cannot be decompressed: {cause}"))),
    }
}

fn read(decoder: impl Read, out: &mut Vec<u8>, limit: usize) -> io::Result<()> {
    decoder.take((limit - out.len()) as u64 + 1).read_to_end(out)?;
    if out.len() > limit { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(()) }
}

fn zstd(bytes: &mut &[u8], out: &mut Vec<u8>, limit: usize) -> io::Result<()> {
    while !bytes.is_empty() {
        read(StreamingDecoder::new(&mut *bytes).map_err(io::Error::other)?, out, limit)?;
    }
    Ok(())
}

fn snappy(bytes: &[u8], out: &mut Vec<u8>, limit: usize) -> io::Result<()> {
    let Some(mut rest) = bytes.strip_prefix(XERIAL_MAGIC).and_then(|rest| rest.get(8..)) else {
        return snappy_block(bytes, out, limit);
    };
    while !rest.is_empty() {
        let (len, after) = rest.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
        let (block, after) =
            after.split_at_checked(u32::from_be_bytes(*len) as usize).ok_or(io::ErrorKind::UnexpectedEof)?;
        snappy_block(block, out, limit)?;
        rest = after;
    }
    Ok(())
}

fn snappy_block(block: &[u8], out: &mut Vec<u8>, limit: usize) -> io::Result<()> {
    let (start, len) = (out.len(), snap::raw::decompress_len(block)?);
    if len > limit - start {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    out.resize(start + len, 0);
    snap::raw::Decoder::new().decompress(block, &mut out[start..])?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn every_codec_inflates_up_to_the_limit_and_no_further() {
        let plain = vec![7; 100_000];
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&plain).expect("gzip");
        let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
        lz4.write_all(&plain).expect("lz4");
        let snappy = |bytes| snap::raw::Encoder::new().compress_vec(bytes).expect("snappy");
        let half = snappy(&plain[..50_000]);
        let block = [&(half.len() as u32).to_be_bytes(), &half[..]].concat();
        let zstd = ruzstd::encoding::compress_to_vec(&plain[..50_000], ruzstd::encoding::CompressionLevel::Fastest);
        for (codec, bytes) in [
            (1, gzip.finish().expect("gzip")),
            (2, snappy(&plain)),
            (2, [XERIAL_MAGIC, &[0; 8], &block, &block].concat()),
            (3, lz4.finish().expect("lz4")),
            (ZSTD, zstd.repeat(2)),
        ] {
            assert!(inflate(codec, &bytes, plain.len()).is_ok_and(|out| out == plain), "codec {codec}");
            let code = |bytes, limit| inflate(codec, bytes, limit).map(drop).map_err(Code::from);
            assert_eq!(code(&bytes, plain.len() - 1), Err(Code::MessageTooLarge), "codec {codec}");
            assert_eq!(code(&bytes[..bytes.len() / 3], plain.len()), Err(Code::CorruptMessage), "codec {codec}");
        }
    }
}
