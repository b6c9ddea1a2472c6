//! Calls that read, remove and rename complete snapshots.

use std::io::Read;

use bytes::Bytes;
use graven_snapshot::body::{self, BodyReader, CHUNK_BYTES};
use graven_wal::Disk;

use crate::model::Model;
use crate::values::FOREIGN;

pub(crate) struct Reader<D: Disk> {
    handle: BodyReader<D>,
    data: Bytes,
    position: usize,
}

/// Bytes that a reader has returned, and their content at that time.
pub(crate) struct KeptBytes {
    pub(crate) bytes: Bytes,
    pub(crate) copy: Vec<u8>,
}

impl<D: Disk> Model<D> {
    pub(crate) fn open_reader(&mut self) {
        let name = self.any_name();
        let expected = self.snapshots.get(&name);
        assert_eq!(body::info(&self.disk, &name).ok().as_ref(), expected.map(|snapshot| &snapshot.info));

        let opened = BodyReader::open(&self.disk, &name);
        let Some(snapshot) = expected else { return assert!(opened.is_err()) };
        let handle = opened.unwrap();
        assert_eq!(*handle.info(), snapshot.info);
        self.readers.push(Reader { handle, data: snapshot.data.clone(), position: 0 });
    }

    pub(crate) fn use_reader(&mut self) {
        let Some(mut reader) = self.random.take(&mut self.readers) else { return };
        let rest = &reader.data[reader.position..];

        match self.random.below(7) {
            0..2 => {
                let number = self.random.number();
                let expected = reader.data.chunks(CHUNK_BYTES).nth(number as usize).unwrap_or_default();
                let bytes = reader.handle.read_chunk(number).unwrap();
                assert!(bytes == expected);
                self.kept.push(KeptBytes { copy: bytes.to_vec(), bytes });
            }
            2..4 => {
                let chunk = reader.handle.next_chunk().unwrap();
                assert_eq!(chunk.is_none(), rest.is_empty());

                let bytes = chunk.unwrap_or_default();
                assert!(rest.starts_with(&bytes));
                reader.position += bytes.len();
                self.kept.push(KeptBytes { copy: bytes.to_vec(), bytes });
            }
            4..6 => {
                let mut buffer = self.random.bytes();
                let len = reader.handle.read(&mut buffer).unwrap();
                assert_eq!(len == 0, buffer.is_empty() || rest.is_empty());
                assert!(rest.starts_with(&buffer[..len]));
                reader.position += len;
            }
            _ => return,
        }
        self.readers.push(reader);
    }

    pub(crate) fn remove_snapshot(&mut self) {
        let is_valid = !self.random.one_in(4);
        let name = if is_valid { self.random.header().file_name() } else { self.invalid_name() };
        let result = if self.random.one_in(2) {
            body::remove(&self.disk, &name)
        } else {
            body::remove_in_steps(&self.disk, &name, || ())
        };

        assert_eq!(result.is_ok(), is_valid, "{name}: {result:?}");
        self.snapshots.remove(&name);
    }

    pub(crate) fn set_snapshot_aside(&mut self) {
        let name = self.any_name();
        let bytes = self.snapshots.remove(&name).and_then(|_| self.read_file(&name));
        let result = body::set_aside(&self.disk, &name);
        match bytes {
            Some(bytes) => self.note_aside(result.unwrap(), bytes),
            None => assert!(result.is_err()),
        }
    }

    fn any_name(&mut self) -> String {
        if self.random.one_in(6) { self.invalid_name() } else { self.random.header().file_name() }
    }

    fn invalid_name(&mut self) -> String {
        let foreign = self.random.pick(&FOREIGN);
        self.random.pick(&[foreign, "", ".", "\0", "state.new", &graven_snapshot::name_of(1)]).to_owned()
    }
}
