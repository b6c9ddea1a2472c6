//! Calls that write and receive snapshots. A handle whose file was removed or replaced must not
//! affect the file that has the name now.

use std::io::Write;

use bytes::Bytes;
use graven_snapshot::body::{
    self, BODY_BYTES_MAX, BodyReader, BodyWriter, CHUNK_BYTES, Digest, Info, Options, Partial,
};
use graven_wal::Disk;
use graven_wal::sim::SimDisk;

use crate::model::Model;

#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) info: Info,
    pub(crate) data: Bytes,
}

pub(crate) struct Writer<D: Disk> {
    handle: BodyWriter<D>,
    name: String,
    inode: u64,
    data: Vec<u8>,
    expected_bytes: Option<u64>,
    has_failed: bool,
}

/// A snapshot on another node, with its encoded chunks.
#[derive(Clone)]
struct Source {
    snapshot: Snapshot,
    chunks: Vec<Bytes>,
}

/// A partly received file.
pub(crate) struct Transfer {
    inode: u64,
    source: Source,
    received: usize,
}

pub(crate) struct Receiver<D: Disk> {
    handle: Partial<D>,
    name: String,
    inode: u64,
    source: Source,
    next: usize,
}

impl<D: Disk> Model<D> {
    pub(crate) fn create_writer(&mut self) {
        let header = self.random.header();
        let name = if header.name.is_own() { "state.new".to_owned() } else { header.file_name() + ".new" };
        let announced = self.random.pick(&[0, 100, 100, BODY_BYTES_MAX + 1, u64::MAX]);
        let expected_bytes = self.random.one_in(3).then_some(announced);
        let lacks_space = expected_bytes.is_some() && self.random.one_in(4);
        let keep_free_bytes = if lacks_space { u64::MAX } else { 0 };

        let options = Options { expected_bytes, keep_free_bytes, ..self.random.options() };
        let created = BodyWriter::create(&self.disk, header.clone(), options);
        if header.id == 0 || expected_bytes > Some(BODY_BYTES_MAX) {
            assert!(!created.unwrap_err().is_damage());
        } else if lacks_space && self.disk.free_bytes().unwrap() < u64::MAX {
            assert!(created.unwrap_err().is_full());
            self.unfinished.remove(&name);
        } else {
            let handle = created.unwrap();
            assert_eq!(*handle.header(), header);

            let inode = self.random.next();
            self.unfinished.insert(name.clone(), inode);
            self.writers.push(Writer { handle, name, inode, data: Vec::new(), expected_bytes, has_failed: false });
        }
    }

    pub(crate) fn use_writer(&mut self) {
        let Some(mut writer) = self.random.take(&mut self.writers) else { return };
        let has_file = self.unfinished.get(&writer.name) == Some(&writer.inode);
        let goes_on = self.random.below(5) < 3;
        if goes_on {
            writer.write(&self.random.bytes());
        }
        if has_file && (writer.has_failed || !goes_on) {
            self.unfinished.remove(&writer.name);
        }

        if goes_on {
            self.writers.push(writer);
        } else if !self.random.one_in(4) {
            let bytes = writer.data.len() as u64;
            let info = Info { header: writer.handle.header().clone(), bytes, digest: Digest::of(&writer.data) };
            let succeeds = has_file && writer.expected_bytes.is_none_or(|expected| expected == bytes);
            assert_eq!(writer.handle.finish().ok().as_ref(), succeeds.then_some(&info));
            if succeeds {
                self.snapshots.insert(info.header.file_name(), Snapshot { info, data: writer.data.into() });
            }
        }
    }

    pub(crate) fn open_receiver(&mut self) {
        let mut begun = self.transfers.values().map(|transfer| transfer.source.clone()).collect();
        let source = match self.random.take(&mut begun) {
            Some(source) if self.random.one_in(2) => source,
            _ => self.new_source(),
        };

        let mut info = source.snapshot.info.clone();
        match self.random.below(12) {
            0 => info.header.id = 0,
            1 => info.bytes = u64::MAX,
            _ => {}
        }
        let opened = Partial::open(&self.disk, info.clone(), self.random.options());
        if info != source.snapshot.info {
            return assert!(opened.is_err(), "{info:?} was accepted");
        }

        let name = info.header.file_name() + ".part";
        let transfer = match self.transfers.remove(&name) {
            Some(transfer) if transfer.source.snapshot.info == info => transfer,
            _ => Transfer { inode: self.random.next(), source: source.clone(), received: 0 },
        };
        let handle = opened.unwrap();
        let next = transfer.received;
        self.receivers.push(Receiver { handle, name: name.clone(), inode: transfer.inode, source, next });
        self.transfers.insert(name, transfer);
    }

    fn new_source(&mut self) -> Source {
        let disk = SimDisk::new(0);
        let data = self.random.bytes();
        let mut header = self.random.header();
        header.id = header.id.max(1);

        let mut writer = BodyWriter::create(&disk, header, Options::default()).unwrap();
        writer.put(&data).unwrap();
        let info = writer.finish().unwrap();

        let reader = BodyReader::open(&disk, &info.header.file_name()).unwrap();
        let chunks = (0..info.chunks()).map(|number| reader.encoded_chunk(number).unwrap()).collect();
        Source { snapshot: Snapshot { info, data: data.into() }, chunks }
    }

    pub(crate) fn use_receiver(&mut self) {
        let Some(mut receiver) = self.random.take(&mut self.receivers) else { return };
        let transfer = self.transfers.get_mut(&receiver.name).filter(|transfer| transfer.inode == receiver.inode);
        let snapshot = receiver.source.snapshot.clone();
        let chunk = receiver.source.chunks.get(receiver.next).cloned();
        assert_eq!(*receiver.handle.info(), snapshot.info);
        assert_eq!(receiver.handle.wanted(), chunk.as_ref().map(|_| receiver.next as u64));
        assert_eq!(receiver.handle.received_bytes(), snapshot.info.bytes.min((receiver.next * CHUNK_BYTES) as u64));

        match (self.random.below(12), chunk) {
            (0, _) => drop(receiver),
            (1, _) => {
                receiver.handle.discard();
                self.transfers.retain(|_, transfer| transfer.inode != receiver.inode);
            }
            (2..4, chunk) => {
                let succeeds = transfer.is_some() && chunk.is_none();
                assert_eq!(receiver.handle.finish().ok().as_ref(), succeeds.then_some(&snapshot.info));
                if succeeds {
                    self.transfers.remove(&receiver.name);
                    self.snapshots.insert(snapshot.info.header.file_name(), snapshot);
                }
            }
            (4..11, Some(chunk)) => {
                let accepted = receiver.handle.accept(receiver.next as u64, &chunk);
                assert_eq!(accepted.is_ok(), transfer.is_some(), "{accepted:?}");
                if let Some(transfer) = transfer {
                    receiver.next += 1;
                    transfer.received = transfer.received.max(receiver.next);
                }
                self.receivers.push(receiver);
            }
            _ => {
                assert!(receiver.handle.accept(self.random.number(), &self.random.bytes()).is_err());
                self.receivers.push(receiver);
            }
        }
    }

    pub(crate) fn clean_up(&mut self) {
        let id = self.random.number();
        let infos: Vec<Info> = self.transfers.values().map(|transfer| transfer.source.snapshot.info.clone()).collect();
        assert_eq!(body::partials(&self.disk).unwrap(), infos);

        let (over, kept): (Vec<Info>, Vec<Info>) = infos.into_iter().partition(|info| info.header.id == id);
        if self.random.one_in(3) {
            let swept = body::sweep(&self.disk, |info| info.header.id != id).unwrap();
            assert_eq!(swept.partial, kept);
            assert_eq!(swept.removed.len(), over.len() + self.unfinished.len());
            self.unfinished.clear();
        } else {
            assert_eq!(body::forget_partials(&self.disk, |info| info.header.id == id).unwrap(), over);
        }
        self.transfers.retain(|_, transfer| transfer.source.snapshot.info.header.id != id);
    }
}

impl<D: Disk> Writer<D> {
    fn write(&mut self, bytes: &[u8]) {
        self.data.extend_from_slice(bytes);
        self.has_failed |= self.expected_bytes.is_some_and(|expected| expected < self.data.len() as u64);

        assert_eq!(self.handle.write(bytes).ok(), (!self.has_failed).then_some(bytes.len()));
        if !self.has_failed {
            self.handle.flush().unwrap();
            assert_eq!(self.handle.bytes(), self.data.len() as u64);
        }
    }
}
