//! Gives a backup the archive files that this node has only in the bucket.

use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{ErrorCode, Failure};
use graven_protocol::archive::ArchiveRange;
use graven_replica::features::archive::table::FileId;
use graven_replica::features::bucket::object_names::Name;
use graven_replica::workers::archive::file::READ_BYTES_MAX;
use graven_replica::workers::archive::remote::{ObjectFault, Objects as _};

use crate::context::NodeContext;
use crate::disk::calls::with_permit;
use crate::requests::refused::Refused;

/// How long a backup's read waits for the bucket. This is below the clients' default timeout, so
/// that a client gets the bucket's error instead of timing out.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(8);

pub(crate) async fn read(context: &Arc<NodeContext>, wanted: ArchiveRange) -> Result<Option<Vec<u8>>, Refused> {
    let Some(objects) = &context.bucket.objects else { return Ok(None) };
    let node = Arc::clone(context);
    let url = objects.bucket.url();
    let read = with_permit(&context.storage.disk_reads.old, move || read_object(&node, wanted));
    let silent = |_| Ok(Err(ObjectFault::Unavailable(format!("{url} does not answer"))));
    tokio::time::timeout(OBJECT_TIMEOUT, read).await.unwrap_or_else(silent)?.map_err(|fault| {
        let code = if matches!(fault, ObjectFault::Damaged(_)) { ErrorCode::Damaged } else { ErrorCode::Unavailable };
        Failure::refused(code, format!("cannot read the archive from the bucket: {fault}")).with("bucket", url).into()
    })
}

/// Reads a range of an archive file from the bucket, if this node has only the file's index. The
/// client verifies the bytes.
fn read_object(context: &NodeContext, wanted: ArchiveRange) -> Result<Option<Vec<u8>>, ObjectFault> {
    let ArchiveRange { from, to, .. } = wanted;
    let id = FileId { serial: wanted.serial, crc: wanted.crc };
    let is_valid = from < to && to - from <= READ_BYTES_MAX && to <= u32::MAX.into();
    let has_index = || context.local.config.data_dir.join(id.index_name()).exists();
    let Some(objects) = context.bucket.objects.as_ref().filter(|_| is_valid && has_index()) else { return Ok(None) };
    match context.storage.records.object_of(id) {
        Some((key, bytes)) => objects.read(&key, from..to, bytes).map(Some),
        // An archive file that was replaced during the backup is missing from the file list, but
        // its object may still be in the bucket.
        None => Ok(objects.read(&Name::Archive(id).key(context.local.identity.cluster), from..to, to).ok()),
    }
}
