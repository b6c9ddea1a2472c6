//! Writes valid inputs for each target into `corpus/TARGET/`. Runs in the directory `fuzz`.

use std::error::Error;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::Path;

use graven_snapshot::Checkpoint;
use graven_wal::{Bytes, Frame};
// Defines the functions that instrumented code calls.
use libfuzzer_sys as _;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// The directories with golden files.
const GOLDEN: [&str; 5] = [
    "../bin/testdata",
    "../node/src/backup",
    "../replica/src/disk/golden",
    "../snapshot/tests/golden",
    "../wal/testdata",
];

// The layout of a segment: see `wal/FORMAT.md`.
const OPENING_FIELDS_BYTES: usize = 152;
const PREFIX_BYTES: usize = 64;
const PREFIX_MAGIC: &[u8] = b"GRVR";
const KIND_AT: usize = 4;
const FOOTER_KIND: u8 = 5;
const PAYLOAD_LEN_AT: usize = 56;

fn main() -> Result {
    for (target, _) in graven_net::fuzzing::TARGETS {
        for input in graven_net::fuzzing::seeds(target) {
            add(target, &input)?;
        }
    }

    for directory in fs::read_dir("samples")? {
        let directory = directory?;
        for sample in fs::read_dir(directory.path())? {
            add(&directory.file_name().to_string_lossy(), &fs::read(sample?.path())?)?;
        }
    }

    GOLDEN.into_iter().try_for_each(|directory| add_directory(Path::new(directory)))
}

fn add_directory(directory: &Path) -> Result {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            add_directory(&entry.path())?;
        } else {
            add_file(&entry.file_name().to_string_lossy(), &fs::read(entry.path())?)?;
        }
    }
    Ok(())
}

/// Gives a golden file, or its parts, to the targets that read its format.
fn add_file(name: &str, bytes: &[u8]) -> Result {
    match name.split('-').next() {
        Some("checkpoint") => {
            add("checkpoint", bytes)?;
            add("state", &Checkpoint::decode(bytes)?.state)
        }
        Some("frames") => add_frames(Bytes::copy_from_slice(bytes)),
        Some("manifest.toml") => add_manifest(bytes),
        Some("released") => add("released", bytes),
        Some("snapshot") => add("snapshot", bytes),
        Some("state") => add("state", bytes),
        _ if name.ends_with(".seg") && !bytes.is_empty() => add_segment(bytes),
        _ => Ok(()),
    }
}

fn add_frames(mut rest: Bytes) -> Result {
    while !rest.is_empty() {
        let (frame, len) = Frame::parse(rest.clone())?;
        add("frame", &rest.split_to(len))?;
        for group in frame.groups() {
            add("frame", &group?.body().concat())?;
        }
    }
    Ok(())
}

/// Leaves out the last line, with the digest, because the target appends a correct one.
fn add_manifest(bytes: &[u8]) -> Result {
    let (text, _) = str::from_utf8(bytes)?.rsplit_once("# xxh3").ok_or("a manifest has no digest")?;
    add("manifest", text.as_bytes())
}

fn add_segment(segment: &[u8]) -> Result {
    add("opening", &segment[..OPENING_FIELDS_BYTES])?;

    for at in (0..segment.len()).step_by(PREFIX_BYTES).filter(|at| segment[*at..].starts_with(PREFIX_MAGIC)) {
        let (prefix, rest) = segment[at..].split_at(PREFIX_BYTES);
        add("prefix", prefix)?;

        if prefix[KIND_AT] == FOOTER_KIND {
            let payload_len = u32::from_le_bytes(prefix[PAYLOAD_LEN_AT..][..4].try_into()?);
            add("prefix", &rest[..payload_len as usize])?;
        }
    }
    Ok(())
}

/// Names the file after its content, so that equal inputs are stored once.
fn add(target: &str, input: &[u8]) -> Result {
    let directory = Path::new("corpus").join(target);
    fs::create_dir_all(&directory)?;

    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(input);
    Ok(fs::write(directory.join(format!("seed-{hash:016x}")), input)?)
}
