//! Mutation tests of the decoders of packed files and of the bucket's objects. The golden files are
//! changed before compression and get correct checksums, so that the changes reach the decoders.

use graven_test_support::is_long;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::features::archive::table::Packed;
use crate::features::bucket::object_names::{BaseName, Name};
use crate::workers::archive::tests::golden::{CLUSTER, Golden, at_once};
use crate::workers::bucket::listing::Listing;
use crate::workers::bucket::objects::Base;
use crate::workers::bucket::restore::LogWalk;

/// A mutation of one part of a file or object: up to five changed bytes, and possibly a truncation.
#[derive(Debug)]
struct Change {
    part: Index,
    edits: Vec<(Index, u8)>,
    cut: Option<Index>,
}

impl Change {
    fn apply(&self, bytes: &[u8]) -> Vec<u8> {
        let mut bytes = bytes.to_vec();
        for (at, byte) in &self.edits {
            *at.get_mut(&mut bytes) = *byte;
        }
        bytes.truncate(self.cut.map_or(usize::MAX, |cut| cut.index(bytes.len())));
        bytes
    }
}

/// Calls `read` with 1,000 random mutations, or with 100,000 if `GRAVEN_LONG=1` is set.
fn for_changes(read: &dyn Fn(&Change)) {
    let cases = if is_long() { 100_000 } else { 1000 };
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let changes = (
        any::<Index>(),
        prop::collection::vec(any::<(Index, u8)>(), 0..6),
        prop::option::weighted(0.2, any::<Index>()),
    );
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let run = runner.run(&changes, |(part, edits, cut)| {
        read(&Change { part, edits, cut });
        Ok(())
    });
    run.unwrap_or_else(|error| panic!("{error}"));
}

/// Copies an archive file, and applies `change` to one of four parts: a block of records, a block
/// of entries, the index page, or the root. The file must have exactly one index page.
fn changed(file: &ArchiveFile, bytes: &[u8], change: &Change) -> Option<PackedFile> {
    let intact = PackedFile::in_memory(file, bytes.to_vec()).expect("intact");
    let (part, mut out) = (change.part.index(4), bytes.to_vec());
    let mut write = |own: usize, raw: &[u8]| {
        let (extent, bytes) = Extent::compress(&if own == part { change.apply(raw) } else { raw.to_vec() });
        let at = out.len() as u64;
        out.extend(bytes);
        Extent { at, ..extent }
    };
    let (mut rows, mut page) = (intact.rows().expect("intact"), Vec::new());
    let old = rows.iter().map(|row| row.block).min_by_key(|block| block.raw_bytes).expect("a row");
    let block = write(0, &intact.load(&old).expect("intact"));
    rows.iter_mut().filter(|row| row.block == old).for_each(|row| row.block = block);
    rows.iter().zip([Row::default()].iter().chain(&rows)).for_each(|(row, before)| row.encode(before, &mut page));
    let entries = write(1, &intact.load(&intact.root.entries[0].extent).expect("intact"));
    let mut root = intact.root;
    (root.entries[0].extent, root.pages[0].extent) = (entries, write(2, &page));
    let root = if part == 3 { change.apply(&root.encode()) } else { root.encode() };
    out.extend(&root);
    let packed = Packed { root_bytes: root.len() as u64, root_crc: crc32fast::hash(&root), ..file.packed? };
    PackedFile::in_memory(&ArchiveFile { bytes: out.len() as u64, packed: Some(packed), ..file.clone() }, out)
}

#[test]
fn randomly_changed_packed_files_are_decoded_or_refused() {
    // Skip the files of the stream `filler`: their blocks are nearly all payload.
    for (file, bytes) in Golden::load().files().into_iter().filter(|(file, _)| file.first_offset() < LogOffset(9)) {
        for_changes(&|change| {
            let Some(file) = changed(&file, &bytes, change) else { return };
            let (cache, windows) = (Cache::default(), window::Windows::default());
            for row in file.rows().unwrap_or_default() {
                file.row_at(&cache, row.stream, row.last);
                for batch in file.batches(&cache, &row).unwrap_or_default() {
                    let _ = (batch.groups(), batch.remaining(), batch.highest_ms());
                }
            }
            let _ = (file.entries(), file.offset_of_time(&cache, 1));
            let _ = window::read(&[&file], &cache, &windows, LogOffset::ZERO..LogOffset(9), 4096);
        });
    }
}

#[test]
fn randomly_changed_bases_and_log_objects_are_decoded_or_refused() {
    let named = |(key, bytes): (String, Vec<u8>)| (Name::of_key(&key).expect("valid").1, bytes);
    let objects: Vec<_> = Golden::load().0.into_iter().map(named).collect();
    let Some((Name::Base(name), base)) = objects.iter().rfind(|it| matches!(it.0, Name::Base(_))) else { panic!() };
    for_changes(&|change| {
        let bytes = change.apply(base);
        let name = BaseName { digest: xxh3_64(&bytes), ..*name };
        let read = at_once(Base::read(&Golden::only(Name::Base(name), bytes.clone()), CLUSTER, name));
        assert!(read.is_ok() || bytes != *base);
    });

    let Some((name, log)) = objects.iter().find(|it| matches!(it.0, Name::Log(_))) else { panic!() };
    let (head, mut from) = (&log[..12], Fields::new(&log[12..]));
    let extent = Extent::of(read_numbers(&mut from, [0; 4]).expect("intact"));
    let raw = extent.decompress(from.rest()).expect("one block");
    let read = |bytes: Vec<u8>| {
        let store = Golden::only(*name, bytes);
        let listing = at_once(Listing::read(&store, CLUSTER)).expect("listed");
        at_once(LogWalk::new(&store, CLUSTER, &listing).next(&graven_wal::LogBase::default())).ok()
    };
    let intact = read(log.clone());
    assert_eq!(intact.as_ref().map(Vec::len), Some(9));
    for_changes(&|change| {
        let ((extent, block), mut sealed) = (Extent::compress(&change.apply(&raw)), head.to_vec());
        put_numbers(&mut sealed, extent.numbers(), [0; 4]);
        for bytes in [[sealed, block].concat(), change.apply(log)] {
            assert!(read(bytes).is_none_or(|frames| Some(frames) == intact));
        }
    });
}
