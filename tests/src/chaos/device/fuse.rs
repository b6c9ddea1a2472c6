//! As much of the FUSE protocol as loop devices need: one directory with the files `0`, `1` and so
//! on, which can be read, written and synced.
//!
//! The layouts are those of version 7.31 in the kernel's `linux/fuse.h`, in native byte order.

use std::fs::File;
use std::io::{self, IoSlice, Read, Write};

use bytes::{Buf, BufMut};
use rustix::io::Errno;

const WRITE_BYTES_MAX: u32 = 1 << 20;
/// The kernel wants room for the largest write with its headers.
pub(super) const REQUEST_BYTES_MAX: usize = WRITE_BYTES_MAX as usize + 4096;

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;

const IN_HEADER_BYTES: usize = 40;
const OUT_HEADER_BYTES: usize = 16;
const WRITE_IN_BYTES: usize = 40;
const ROOT_NODE: u64 = 1;
const FIRST_FILE_NODE: u64 = 2;
/// How long the kernel may cache names and attributes, which never change.
const VALID_SECONDS: u64 = 86_400;

/// The connection to the kernel.
pub(super) struct Connection {
    pub(super) device: File,
    /// The length of each file.
    pub(super) lengths: Vec<u64>,
}

/// A request for the contents of a file. [`Connection::answer`] ends it.
pub(super) struct Request<'a> {
    pub(super) id: u64,
    pub(super) file: usize,
    pub(super) operation: Operation<'a>,
}

pub(super) enum Operation<'a> {
    Read { at: u64, len: usize },
    Write { at: u64, bytes: &'a [u8] },
    Sync,
}

impl Connection {
    /// Receives one request. Answers it and returns `None`, unless it concerns a file's contents.
    pub(super) fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<Option<Request<'a>>> {
        let len = (&self.device).read(buffer)?;
        let (mut header, mut body) = buffer[..len].split_at(IN_HEADER_BYTES);
        let _len = header.get_u32_ne();
        let opcode = header.get_u32_ne();
        let id = header.get_u64_ne();
        let node = header.get_u64_ne();

        let operation = match opcode {
            READ => {
                let _handle = body.get_u64_ne();
                Operation::Read { at: body.get_u64_ne(), len: body.get_u32_ne() as usize }
            }
            WRITE => {
                let (mut fields, bytes) = body.split_at(WRITE_IN_BYTES);
                let _handle = fields.get_u64_ne();
                Operation::Write { at: fields.get_u64_ne(), bytes }
            }
            FSYNC => Operation::Sync,
            FORGET | BATCH_FORGET | INTERRUPT => return Ok(None),
            _ => {
                return self
                    .send(id, self.metadata(opcode, node, body).as_deref().map_err(|errno| *errno))
                    .map(|()| None);
            }
        };
        Ok(Some(Request { id, file: (node - FIRST_FILE_NODE) as usize, operation }))
    }

    /// Reports that a request has succeeded. `read` is the result of a read.
    pub(super) fn answer(&self, request: &Request<'_>, read: &[u8]) -> io::Result<()> {
        match request.operation {
            Operation::Write { bytes, .. } => {
                let write_out = [(bytes.len() as u32).to_ne_bytes(), [0; 4]];
                self.send(request.id, Ok(write_out.as_flattened()))
            }
            Operation::Read { .. } | Operation::Sync => self.send(request.id, Ok(read)),
        }
    }

    fn metadata(&self, opcode: u32, node: u64, body: &[u8]) -> Result<Vec<u8>, Errno> {
        let mut out = Vec::new();
        match opcode {
            INIT => put_init_out(&mut out),
            LOOKUP => {
                let name = String::from_utf8_lossy(body);
                let file =
                    name.trim_end_matches('\0').parse::<u64>().ok().filter(|file| *file < self.lengths.len() as u64);
                let found = FIRST_FILE_NODE + file.ok_or(Errno::NOENT)?;
                let generation = 0;
                let valid_nanoseconds = 0;
                for field in [found, generation, VALID_SECONDS, VALID_SECONDS, valid_nanoseconds] {
                    out.put_u64_ne(field);
                }
                self.put_attributes(&mut out, found);
            }
            GETATTR => {
                out.put_u64_ne(VALID_SECONDS);
                out.put_bytes(0, 8);
                self.put_attributes(&mut out, node);
            }
            OPEN => {
                // `FOPEN_DIRECT_IO`: the kernel keeps no cache of its own above the file.
                let handle = 0;
                out.put_u64_ne(handle);
                out.put_u32_ne(1);
                out.put_bytes(0, 4);
            }
            RELEASE => {}
            _ => return Err(Errno::NOSYS),
        }
        Ok(out)
    }

    /// Encodes a `fuse_attr`, with zeros for times and owners.
    fn put_attributes(&self, out: &mut Vec<u8>, node: u64) {
        let (mode, len) = match node {
            ROOT_NODE => (0o040_700, 0),
            _ => (0o100_600, self.lengths[(node - FIRST_FILE_NODE) as usize]),
        };
        let links = 1;

        out.put_u64_ne(node);
        out.put_u64_ne(len);
        out.put_bytes(0, 44);
        out.put_u32_ne(mode);
        out.put_u32_ne(links);
        out.put_bytes(0, 20);
    }

    fn send(&self, id: u64, result: Result<&[u8], Errno>) -> io::Result<()> {
        let body = result.unwrap_or_default();
        let mut header = Vec::new();
        header.put_u32_ne((OUT_HEADER_BYTES + body.len()) as u32);
        header.put_i32_ne(result.err().map_or(0, |errno| -errno.raw_os_error()));
        header.put_u64_ne(id);

        match (&self.device).write_vectored(&[IoSlice::new(&header), IoSlice::new(body)]) {
            // The kernel has given up this request.
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
            sent => sent.map(drop),
        }
    }
}

/// Encodes a `fuse_init_out` that allows large writes, and no other feature.
fn put_init_out(out: &mut Vec<u8>) {
    const VERSION: [u32; 2] = [7, 31];
    const BIG_WRITES: u32 = 1 << 5;
    const MAX_PAGES: u32 = 1 << 22;

    let max_readahead = 0;
    let background_limits = 0;
    let time_granularity = 0;
    let fields = [max_readahead, BIG_WRITES | MAX_PAGES, background_limits, WRITE_BYTES_MAX, time_granularity];
    for field in VERSION.into_iter().chain(fields) {
        out.put_u32_ne(field);
    }
    out.put_u16_ne((WRITE_BYTES_MAX / 4096) as u16);
    out.put_bytes(0, 34);
}
