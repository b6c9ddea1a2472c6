//! The load thread: reads old entries for followers, so that page faults and slow disks do not
//! block the protocol thread.

use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;

use graven_raft::Index;
use graven_replica::Load;
use graven_wal::{LogReader, ReadError};
use tokio::sync::mpsc::Sender;
use tracing::error;

use super::spawn;
use crate::context::NodeContext;
use crate::disk::damage::{DamageReports, intact};
use crate::errors::StartError;
use crate::requests::input::Input;

/// Starts the load thread.
pub(crate) fn start(context: &NodeContext, loads: Receiver<Load>) -> Result<JoinHandle<()>, StartError> {
    let reader = context.storage.reader.clone();
    let inputs = context.log.inputs.clone();
    let damage_reports = context.storage.damage_reports.clone();
    spawn("graven-load", move || run(&reader, &loads, &inputs, &damage_reports))
}

/// The load thread's main loop: reads the requested entries from disk for lagging followers. Ends
/// when `loads` is closed.
fn run(reader: &LogReader, loads: &Receiver<Load>, inputs: &Sender<Input>, damage_reports: &DamageReports) {
    while let Ok(load) = loads.recv() {
        let frames = match reader.frames(load.first.0, load.last.0, load.max_bytes) {
            Ok(frames) => frames,
            Err(cause) => {
                error!("cannot read entries {} to {} for a follower: {cause}", load.first, load.last);
                if let ReadError::Damaged(damage) = &cause {
                    damage_reports.report(Index(damage.first_index));
                }
                Vec::new()
            }
        };

        let (frames, broken) = intact(frames);
        if let Some(index) = broken {
            error!("entry {index} is damaged and was not sent to a follower");
            damage_reports.report(index);
        }

        if inputs.blocking_send(Input::Loaded { token: load.token, frames }).is_err() {
            return;
        }
    }
}
