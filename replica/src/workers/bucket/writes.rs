//! Writes objects and reads them back.
//!
//! A bucket may take writes and refuse reads. With versioning, it keeps and bills every write. So
//! after a write has succeeded, retries only repeat the read.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::store::{BucketError, Store};
use crate::features::bucket::object_names::Name;

/// An object is written again after this many failed reads, and then whenever their number has
/// doubled. The fault may be in the object, such as its encryption with a key that is now revoked.
const READS_BEFORE_REWRITE: u32 = 4;
/// Maximum number of objects remembered as written but not read back; more than an archive has
/// files. Beyond this limit, objects are forgotten, and so are written once more.
const UNREAD_MAX: usize = 1 << 18;

/// The objects that were written but not read back, each with the number of its failed reads.
#[derive(Debug, Default)]
pub(super) struct Writes(RefCell<BTreeMap<Name, u32>>);

impl Writes {
    /// Writes `bytes` as the object `name`, and verifies the object by reading it back.
    pub(super) async fn put_verified(
        &self,
        store: &dyn Store,
        cluster: u128,
        name: Name,
        bytes: Bytes,
    ) -> Result<(), BucketError> {
        let key = name.key(cluster);
        let failed_reads = self.0.borrow_mut().remove(&name).unwrap_or(0);
        if failed_reads == 0 || (failed_reads >= READS_BEFORE_REWRITE && failed_reads.is_power_of_two()) {
            let written = store.put(key.clone(), bytes.clone()).await;
            if written.is_err() && failed_reads > 0 {
                self.note_unread(name, failed_reads);
            }
            written?;
        }

        match store.get(key.clone()).await {
            Ok(read) if read == bytes => Ok(()),
            Ok(_) => Err(BucketError::Damaged(key)),
            Err(cause) => {
                if !cause.is_loss() {
                    self.note_unread(name, failed_reads);
                }
                Err(cause)
            }
        }
    }

    fn note_unread(&self, name: Name, failed_before: u32) {
        let mut unread = self.0.borrow_mut();
        if unread.len() >= UNREAD_MAX {
            unread.pop_first();
        }
        unread.insert(name, failed_before.saturating_add(1));
    }
}
