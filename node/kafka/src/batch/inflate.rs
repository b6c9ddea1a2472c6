//! Decompresses the records of a batch, up to a size limit.

use std::borrow::Cow;
use std::cell::RefCell;
use std::io::{self, Read};

use flate2::bufread::MultiGzDecoder;

use crate::errors::{Code, Error};

/// The codec id of zstd in a batch's attributes.
pub(crate) const ZSTD: i16 = 4;
/// Java's clients use xerial's framing for snappy: these bytes, two version numbers, then
/// length-prefixed blocks.
pub(crate) const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
/// In lz4 and zstd, a skippable frame begins with this number plus 0 to 15, followed by its length.
const SKIPPABLE_MAGIC: u32 = 0x184D_2A50;
/// Maximum number of lz4 or zstd frames in a batch. Clients write only one frame, and each frame
/// may need megabytes of buffers.
const FRAMES_MAX: usize = 1024;
/// The return value of zstd for `ZSTD_error_dstSize_tooSmall`, which is stable across versions.
const ZSTD_NO_ROOM: usize = 70usize.wrapping_neg();

thread_local! {
    /// The zstd decompression context. It is reused, because setting up its 100 KB takes longer
    /// than decoding a small batch.
    static ZSTD_CONTEXT: RefCell<zstd_safe::DCtx<'static>> = RefCell::default();
}

/// Decompresses `bytes` with `codec`. Fails if the result would exceed `limit` bytes.
pub(crate) fn inflate(codec: i16, bytes: &[u8], limit: usize) -> Result<Cow<'_, [u8]>, Error> {
    let mut out = Vec::new();
    let inflated = match codec {
        0 => return Ok(Cow::Borrowed(bytes)),
        1 => read(MultiGzDecoder::new(bytes), &mut out, limit),
        2 => snappy(bytes, &mut out, limit),
        3 => each_frame(bytes, |rest| read(lz4_flex::frame::FrameDecoder::new(rest), &mut out, limit)),
        ZSTD => each_frame(bytes, |rest| zstd_frame(rest, &mut out, limit)),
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

/// Calls `decode` to consume each frame of lz4 or zstd that is not skippable.
fn each_frame(mut rest: &[u8], mut decode: impl FnMut(&mut &[u8]) -> io::Result<()>) -> io::Result<()> {
    for _ in 0..FRAMES_MAX {
        match rest.split_first_chunk() {
            Some((magic, after)) if u32::from_le_bytes(*magic) & !0xF == SKIPPABLE_MAGIC => {
                let (len, after) = after.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
                rest = after.get(u32::from_le_bytes(*len) as usize..).ok_or(io::ErrorKind::UnexpectedEof)?;
            }
            _ => decode(&mut rest)?,
        }
        if rest.is_empty() {
            return Ok(());
        }
    }
    Err(io::Error::other(format!("it has more than {FRAMES_MAX} frames")))
}

/// Decodes straight into `out`, and stops at the limit. A streaming decoder would fill the frame's
/// window, up to 128 MiB, before it returns a byte.
fn zstd_frame(rest: &mut &[u8], out: &mut Vec<u8>, limit: usize) -> io::Result<()> {
    let failed = |code| io::Error::other(zstd_safe::get_error_name(code));
    let len = zstd_safe::find_frame_compressed_size(rest).map_err(failed)?;
    let (frame, after) = rest.split_at_checked(len).ok_or(io::ErrorKind::UnexpectedEof)?;
    *rest = after;

    let start = out.len();
    let declared = zstd_safe::get_frame_content_size(frame).ok().flatten();
    let room = declared.map_or(Ok(limit - start), usize::try_from).ok().filter(|room| *room <= limit - start);
    out.reserve(room.ok_or(io::ErrorKind::FileTooLarge)?);

    let mut target = io::Cursor::new(&mut *out);
    target.set_position(start as u64);
    match ZSTD_CONTEXT.with_borrow_mut(|context| context.decompress(&mut target, frame)) {
        Ok(written) if start + written <= limit => Ok(()),
        Err(code) if declared.is_some() || code != ZSTD_NO_ROOM => Err(failed(code)),
        _ => Err(io::ErrorKind::FileTooLarge.into()),
    }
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
    let start = out.len();
    let len = snap::raw::decompress_len(block)?;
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
        lz4.write_all(&plain[..50_000]).expect("lz4");
        let (lz4, skippable) = (lz4.finish().expect("lz4"), b"\x5A\x2A\x4D\x18\x02\0\0\0ab");
        let snappy = |bytes| snap::raw::Encoder::new().compress_vec(bytes).expect("snappy");
        let half = snappy(&plain[..50_000]);
        let block = [&(half.len() as u32).to_be_bytes(), &half[..]].concat();
        let mut zstd = Vec::with_capacity(1000);
        zstd_safe::compress(&mut zstd, &plain[..50_000], 1).expect("zstd");
        for (codec, bytes) in [
            (1, gzip.finish().expect("gzip")),
            (2, snappy(&plain)),
            (2, [XERIAL_MAGIC, &[0; 8], &block, &block].concat()),
            (3, lz4.repeat(2)),
            (3, [&lz4, &skippable[..], &lz4].concat()),
            (ZSTD, [&zstd, &skippable[..], &zstd, skippable].concat()),
            (ZSTD, zstd.repeat(2)),
        ] {
            assert!(inflate(codec, &bytes, plain.len()).is_ok_and(|out| out == plain), "codec {codec}");
            let code = |bytes, limit| inflate(codec, bytes, limit).map(drop).map_err(Code::from);
            assert_eq!(code(&bytes, plain.len() - 1), Err(Code::MessageTooLarge), "codec {codec}");
            assert_eq!(code(&bytes[..bytes.len() / 5], plain.len()), Err(Code::CorruptMessage), "codec {codec}");
        }
    }

    #[test]
    fn a_zstd_frame_is_decoded_only_up_to_the_limit_whatever_its_window() {
        // Parts of a zstd frame: a header that declares a 128 MiB window, and blocks that each
        // repeat one byte 131,072 times.
        let (header, block, last_block) = (b"\x28\xB5\x2F\xFD\0\x88", b"\x02\0\x10x", b"\x03\0\x10x");
        let len = |bytes: &[u8]| inflate(ZSTD, bytes, 256 << 10).map(|out| out.len()).map_err(Code::from);
        assert_eq!(len(&[&header[..], block, last_block].concat()), Ok(256 << 10));
        // The decoder must stop at the limit: if it continued, it would report the last block as
        // malformed.
        assert_eq!(len(&[&header[..], block, block, block, b"\x0D\0\0\xFF"].concat()), Err(Code::MessageTooLarge));
    }
}
