//! The state machine: keys and values in a `redb` file.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;

use graven::{ApplyError, Offset, Record, StateMachine, WriteSnapshot};
use redb::{Database, Durability, ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};

/// For each key, how often it was written, and its value.
const VALUES: TableDefinition<'_, &str, (u64, &str)> = TableDefinition::new("values");
/// One row: the first offset that is not applied, and the mark of the last sync. It changes in the
/// same transactions as the values.
const PROGRESS: TableDefinition<'_, (), (u64, &[u8])> = TableDefinition::new("progress");

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The machine, which alone writes to the file.
pub(crate) struct Store {
    db: Arc<Database>,
    next: Offset,
    mark: Vec<u8>,
}

/// Reads the store on any thread, while the machine goes on.
#[derive(Clone)]
pub(crate) struct Reader(Arc<Database>);

impl Reader {
    /// The version and the value of `key`.
    pub(crate) fn get(&self, key: &str) -> Result<Option<(u64, String)>, Error> {
        let row = self.0.begin_read()?.open_table(VALUES)?.get(key)?;
        Ok(row.map(|row| (row.value().0, row.value().1.to_owned())))
    }
}

impl Store {
    pub(crate) fn open(file: &Path) -> Result<Store, Error> {
        let db = Arc::new(Database::create(file)?);
        let transaction = begin_durable(&db)?;
        transaction.open_table(VALUES)?;
        let progress = transaction.open_table(PROGRESS)?.get(())?.map(|row| (row.value().0, row.value().1.to_vec()));
        transaction.commit()?;

        // The file's name must be durable too.
        std::fs::File::open(file.parent().ok_or("the store's file has no directory")?)?.sync_all()?;
        let (next, mark) = progress.unwrap_or_default();
        Ok(Store { db, next, mark })
    }

    pub(crate) fn reader(&self) -> Reader {
        Reader(Arc::clone(&self.db))
    }

    /// Applies records of the form `KEY VALUE`. Any other record is ignored, on all nodes alike.
    fn write(&mut self, batch: &[Record], versions: &mut Vec<u64>) -> Result<(), Error> {
        let mut transaction = self.db.begin_write()?;
        // The log has these records, so a crash may lose them.
        transaction.set_durability(Durability::None);

        let mut values = transaction.open_table(VALUES)?;
        for record in batch {
            let mut version = 0;
            if let Some((key, value)) = parse(&record.payload) {
                version = 1 + values.get(key)?.map_or(0, |row| row.value().0);
                values.insert(key, (version, value))?;
            }
            versions.push(version);
            self.next = record.offset + 1;
        }
        drop(values);

        transaction.open_table(PROGRESS)?.insert((), (self.next, &self.mark[..]))?;
        Ok(transaction.commit()?)
    }

    /// A durable commit also makes all earlier commits durable.
    fn write_mark(&self) -> Result<(), Error> {
        let transaction = begin_durable(&self.db)?;
        transaction.open_table(PROGRESS)?.insert((), (self.next, &self.mark[..]))?;
        Ok(transaction.commit()?)
    }

    /// Replaces all values in one transaction.
    fn replace(&self, state: &mut dyn Read) -> Result<Store, Error> {
        let mut lines = BufReader::new(state).lines();
        let next = lines.next().ok_or("the state is empty")??.parse()?;

        let transaction = begin_durable(&self.db)?;
        transaction.delete_table(VALUES)?;
        let mut values = transaction.open_table(VALUES)?;
        for line in lines {
            let (key, version, value): (String, u64, String) = serde_json::from_str(&line?)?;
            values.insert(&*key, (version, &*value))?;
        }
        drop(values);

        transaction.open_table(PROGRESS)?.insert((), (next, &[][..]))?;
        transaction.commit()?;
        Ok(Store { db: Arc::clone(&self.db), next, mark: Vec::new() })
    }
}

/// Begins a transaction that is synced. It also saves which pages are free, or else `redb` would
/// read the whole file after a crash.
fn begin_durable(db: &Database) -> Result<WriteTransaction, Error> {
    let mut transaction = db.begin_write()?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

fn parse(payload: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(payload).ok()?.split_once(' ')
}

impl StateMachine for Store {
    /// The key's new version.
    type Response = u64;
    type Snapshot = Snapshot;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        self.write(batch, out).map_err(|cause| ApplyError(cause.to_string()))
    }

    fn applied(&self) -> Option<Offset> {
        Some(self.next)
    }

    fn sync(&mut self, mark: &[u8]) -> Result<(), ApplyError> {
        self.mark = mark.to_vec();
        self.write_mark().map_err(|cause| ApplyError(cause.to_string()))
    }

    fn synced(&self) -> Option<Vec<u8>> {
        Some(self.mark.clone())
    }

    fn snapshot(&mut self) -> Snapshot {
        Snapshot { next: self.next, view: self.db.begin_read().map_err(Error::from) }
    }

    fn restored(&self, reader: &mut dyn Read) -> io::Result<Store> {
        self.replace(reader).map_err(io::Error::other)
    }
}

/// The store as it was at one moment. It is written as lines: the offset, and then each key.
pub(crate) struct Snapshot {
    next: Offset,
    view: Result<ReadTransaction, Error>,
}

impl Snapshot {
    fn write_lines(self, out: &mut dyn Write) -> Result<(), Error> {
        writeln!(out, "{}", self.next)?;
        for row in self.view?.open_table(VALUES)?.iter()? {
            let (key, row) = row?;
            let (version, value) = row.value();
            writeln!(out, "{}", serde_json::to_string(&(key.value(), version, value))?)?;
        }
        Ok(())
    }
}

impl WriteSnapshot for Snapshot {
    fn write(self, out: &mut dyn Write) -> io::Result<()> {
        self.write_lines(out).map_err(io::Error::other)
    }
}
