//! Random arguments, and the calls that need no disk. Numbers come from small sets, so that calls
//! often meet at one file.

use graven_frame::Chain;
use graven_snapshot::body::{self, BODY_BYTES_MAX, CHUNK_BYTES, Digest, Header, Info, Name, Options, Pace};
use graven_snapshot::{Checkpoint, LogBase};

/// Files of the calling program, which no call may touch.
pub(crate) const FOREIGN: [&str; 5] =
    ["notes", "checkpoint-1", "snapshot-1.part", "state-1.new", "snapshot-FFFFFFFFFFFFFFFF"];

pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(1);
        Digest::of(&self.0.to_le_bytes())
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.next() as usize % end
    }

    pub(crate) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub(crate) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }

    pub(crate) fn take<T>(&mut self, items: &mut Vec<T>) -> Option<T> {
        if items.is_empty() { None } else { Some(items.swap_remove(self.below(items.len()))) }
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.pick(&[0, 1, 1, 2, u64::MAX])
    }

    pub(crate) fn bytes(&mut self) -> Vec<u8> {
        let len = if self.one_in(50) {
            self.pick(&[CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 5000])
        } else {
            self.pick(&[0, 1, 100, 100, 9000])
        };

        // A period of 7 makes neighbouring blocks and chunks differ.
        let mut bytes = self.next().to_le_bytes()[..7].repeat(len.div_ceil(7));
        bytes.truncate(len);
        bytes
    }

    pub(crate) fn base(&mut self) -> LogBase {
        LogBase {
            index: self.number(),
            term: self.number(),
            chain: Chain(self.number()),
            next_offset: self.number(),
            timestamp_ms: self.number(),
        }
    }

    pub(crate) fn checkpoint(&mut self) -> Checkpoint {
        Checkpoint { cluster: self.pick(&[0, u128::MAX]), base: self.base(), state: self.bytes() }
    }

    pub(crate) fn header(&mut self) -> Header {
        let longest = Name::new(&".".repeat(body::NAME_BYTES_MAX)).unwrap();
        Header {
            cluster: self.pick(&[0, u128::MAX]),
            id: self.number(),
            name: self.pick(&[Name::OWN, longest]),
            offset: self.number(),
            timestamp_ms: self.number(),
        }
    }

    pub(crate) fn options(&mut self) -> Options {
        let mut options = Options { sync_bytes: self.number(), ..Options::default() };
        if self.one_in(3) {
            options.pace = Some(Box::new(FixedPace(self.pick(&[0, 100_000, usize::MAX]))));
        }
        options
    }
}

struct FixedPace(usize);

impl Pace for FixedPace {
    fn admit(&mut self, _bytes: usize) -> usize {
        self.0
    }
}

pub(crate) fn check_encodings(random: &mut Random) {
    let bytes = random.pick(&[0, 1, BODY_BYTES_MAX, BODY_BYTES_MAX + 1, u64::MAX]);
    let info = Info { header: random.header(), bytes, digest: random.number() };
    let header = &info.header;
    let is_valid = header.id != 0 && bytes <= BODY_BYTES_MAX;
    assert_eq!(Info::decode(&info.encode()).ok().as_ref(), is_valid.then_some(&info));
    assert_eq!(Header::decode(&header.encode()).ok().as_ref(), (header.id != 0).then_some(header));
    assert_eq!(body::id_of(&body::file_of(header.id)), Some(header.id));
    assert_eq!(body::id_of(&body::own_file_at(header.offset)), None);

    let number = random.number();
    assert!(info.file_bytes() >= bytes);
    assert!(info.chunk_range(number).start >= number.saturating_mul(CHUNK_BYTES as u64));
    assert_eq!(info.chunk_bytes(number) > 0, number < info.chunks());

    let noise = random.bytes();
    assert!(Checkpoint::decode(&noise).is_err());
    assert!(Info::decode(&noise).is_err());
    assert!(Name::new(&random.pick(&["", "/", "é"]).repeat(noise.len())).is_err());

    let (front, back) = noise.split_at(random.below(noise.len() + 1));
    let mut digest = Digest::new();
    digest.update(front);
    digest.update(back);
    assert_eq!(digest.value(), Digest::of(&noise));
}
