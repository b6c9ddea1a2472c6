//! Golden files: a cluster's folder in a bucket at feature level 12, and a node's index files.
//! Every later version must read them.
//!
//! The cluster has the compacted stream `users`, the streams `events` and `filler`, and a plain
//! record. The first base needs the whole log; the second has a checkpoint and archive files.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use graven_wal::sim::SimDisk;

use super::*;
use crate::features::archive::table::ArchiveFile;
use crate::features::bucket::object_names::{Name, folder};
use crate::features::replay::ReplayedState;
use crate::workers::archive::packed::{PackedFile, window};
use crate::workers::archive::remote::{ObjectFault, Objects, Remote, has_intact_index, store_index};
use crate::workers::bucket::listing::Listing;
use crate::workers::bucket::objects::Base;
use crate::workers::bucket::restore::{LogWalk, verify};
use crate::workers::bucket::store::{Pending, Store};

pub(crate) const CLUSTER: u128 = 0x68eb_5f87_91be_fe28_ca53_9cd3_298e_ae49;

/// A bucket that cannot be changed.
pub(crate) struct Golden(pub(crate) BTreeMap<String, Vec<u8>>);

fn path(name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "src/workers/archive/tests/golden", name].iter().collect()
}

impl Golden {
    pub(crate) fn load() -> Golden {
        let objects = ["archive", "base", "checkpoint", "log"].into_iter().flat_map(|kind| {
            std::fs::read_dir(path(kind)).expect("a directory").flatten().map(move |file| {
                let key = format!("{}/{kind}/{}", folder(CLUSTER), file.file_name().display());
                (key, std::fs::read(file.path()).expect("a golden file"))
            })
        });
        Golden(objects.collect())
    }

    pub(crate) fn only(name: Name, bytes: Vec<u8>) -> Golden {
        Golden([(name.key(CLUSTER), bytes)].into())
    }

    /// The archive's files with their bytes, as a replay from the newest base lists them.
    pub(crate) fn files(&self) -> Vec<(ArchiveFile, Vec<u8>)> {
        let listing = at_once(Listing::read(self, CLUSTER)).expect("listed");
        let base = at_once(Base::read(self, CLUSTER, listing.reached_bases()[0])).expect("readable");
        assert!(!base.list.files.is_empty());
        let checkpoint = at_once(base.read_checkpoint(self, CLUSTER)).expect("readable");
        let mut state = ReplayedState::new(checkpoint.as_ref()).expect("valid");
        let mut walk = LogWalk::new(self, CLUSTER, &listing);
        while let frames @ [_, ..] = &at_once(walk.next(state.at())).expect("readable")[..] {
            frames.iter().for_each(|frame| assert!(state.push(frame).is_ok()));
        }
        assert_eq!((state.at().index, state.at().next_offset), (42, 14));
        let with_bytes = |file: &ArchiveFile| (file.clone(), self.0[&Name::Archive(file.id).key(CLUSTER)].clone());
        state.archive().files.iter().map(with_bytes).collect()
    }
}

impl Store for Golden {
    fn get(&self, key: String) -> Pending<'_, Bytes> {
        Box::pin(async move { Ok(self.0[&key].clone().into()) })
    }

    fn list(&self, _: String) -> Pending<'_, Vec<(String, u64)>> {
        Box::pin(async move { Ok(self.0.iter().map(|(key, bytes)| (key.clone(), bytes.len() as u64)).collect()) })
    }

    fn put(&self, key: String, _: Bytes) -> Pending<'_, ()> {
        panic!("a write of {key}")
    }

    fn delete(&self, key: String) -> Pending<'_, ()> {
        panic!("a deletion of {key}")
    }

    fn copy(&self, from: String, _: String) -> Pending<'_, ()> {
        panic!("a copy of {from}")
    }
}

impl Objects for Golden {
    fn read(&self, key: &str, range: Range<u64>, _: u64) -> Result<Vec<u8>, ObjectFault> {
        Ok(self.0[key][range.start as usize..range.end as usize].to_vec())
    }

    fn discard(&self, _: &str) {}
}

pub(crate) fn at_once<T>(work: impl Future<Output = T>) -> T {
    let Poll::Ready(result) = Box::pin(work).as_mut().poll(&mut Context::from_waker(Waker::noop())) else { panic!() };
    result
}

#[test]
fn a_bucket_of_level_12_is_read() {
    let verified = at_once(verify(&Golden::load(), CLUSTER)).expect("reachable");
    assert_eq!((verified.objects, verified.losses), (11, Vec::new()));
    assert_eq!(at_once(Listing::read(&Golden::load(), CLUSTER)).expect("listed").reached_bases().len(), 2);
}

#[test]
fn index_files_of_level_12_lead_to_their_records_and_are_written_as_they_were() {
    let (old, new, remote) = (SimDisk::new(1), SimDisk::new(2), Arc::new(Remote::default()));
    assert!(remote.objects.set(Arc::new(Golden::load())).is_ok());
    let open = |(file, bytes): (ArchiveFile, Vec<u8>)| {
        let name = file.id.index_name();
        let index = std::fs::read(path(&name)).expect("a golden file");
        old.edit(&name, |bytes| bytes.extend(&index));
        store_index(&new, &file, bytes[file.index().start as usize..].to_vec(), &mut Alone).expect("stored");
        assert!(has_intact_index(&old, file.id) && new.bytes_of(&name) == old.bytes_of(&name));
        remote.open(&old, &file, Name::Archive(file.id).key(CLUSTER)).expect("opens")
    };
    let (files, (cache, windows)) = (Vec::from_iter(Golden::load().files().into_iter().map(open)), Default::default());
    let files: Vec<&PackedFile> = files.iter().collect();
    let offsets = LogOffset::ZERO..LogOffset(13);
    let frames = window::read(&files, &cache, &windows, offsets, 1 << 20).expect("readable").frames;
    let records = frames.iter().flat_map(Frame::records).flatten();
    let found = records.map(|(offset, it)| format!("{offset}:{:.5}", String::from_utf8_lossy(&it.payload())));
    let expected = "2:2 3:1 4:one 5:two 6:plain 7:three 8: 9:xxxxx 10:xxxxx 11:xxxxx 12:xxxxx";
    assert_eq!(Vec::from_iter(found).join(" "), expected);
}
