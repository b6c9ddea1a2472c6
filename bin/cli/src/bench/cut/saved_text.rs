//! Reads the witness's file line by line, in UTF-8 or in the UTF-16 of Windows PowerShell. The
//! file can be too large to decode at once.

use std::io::{self, BufRead, Chain, Cursor, Read as _};

use graven_net::text_file::encoding_problem;

use crate::error::{CliResult, Failure};

/// More than a header needs for two paths of the greatest length, with every byte escaped.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// The bytes from which the encoding is recognised. They include the end of a usual first line.
const SAMPLE_BYTES: u64 = 1024;

pub(super) struct SavedText<R> {
    input: Chain<Cursor<Vec<u8>>, R>,
    encoding: Encoding,
}

#[derive(Clone, Copy)]
enum Encoding {
    Utf8,
    /// With the decoder of its byte order.
    Utf16(fn([u8; 2]) -> u16),
}

impl<R: BufRead> SavedText<R> {
    pub(super) fn open(mut input: R) -> CliResult<SavedText<R>> {
        let mut sample = Vec::new();
        input.by_ref().take(SAMPLE_BYTES).read_to_end(&mut sample).map_err(unreadable)?;

        // The text begins with a byte order mark or an ASCII character, and ASCII follows.
        let encoding = match sample.as_slice() {
            [0xff, 0xfe, 1..=255, ..] | [1..=255, 0, 1..=255, ..] => Encoding::Utf16(u16::from_le_bytes),
            [0xfe, 0xff, ..] | [0, 1..=255, ..] => Encoding::Utf16(u16::from_be_bytes),
            other => match encoding_problem(other) {
                Some(problem) => return Err(Failure::usage(format!("cannot read stdin: {problem}"))),
                None => Encoding::Utf8,
            },
        };
        Ok(SavedText { input: Cursor::new(sample).chain(input), encoding })
    }

    /// The next line that ends in a newline, in UTF-8.
    pub(super) fn next_line(&mut self) -> CliResult<Option<Vec<u8>>> {
        let mut input = self.input.by_ref().take(LINE_BYTES_MAX);
        let line = match self.encoding {
            Encoding::Utf8 => {
                let mut line = Vec::new();
                input.read_until(b'\n', &mut line).map_err(unreadable)?;
                line
            }
            Encoding::Utf16(decode) => utf16_line(&mut input, decode).map_err(unreadable)?.into_bytes(),
        };

        if line.ends_with(b"\n") {
            Ok(Some(line))
        } else if input.limit() == 0 {
            Err(Failure::usage(
                "stdin has a line of over 64 KiB; pass the lines that `graven bench cut write` has printed",
            ))
        } else {
            Ok(None)
        }
    }
}

/// Reads up to and including a newline, or to the end of `input`.
fn utf16_line(input: &mut impl BufRead, decode: fn([u8; 2]) -> u16) -> io::Result<String> {
    let mut units = Vec::new();
    let mut bytes = [0; 2];
    while units.last() != Some(&u16::from(b'\n')) {
        match input.read_exact(&mut bytes) {
            Ok(()) => units.push(decode(bytes)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            Err(error) => return Err(error),
        }
    }
    Ok(String::from_utf16_lossy(&units))
}

fn unreadable(error: io::Error) -> Failure {
    Failure::usage(format!("cannot read stdin: {error}"))
}
