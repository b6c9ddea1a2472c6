//! The memory, tasks and descriptors of this process.

use std::fs;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::time::sleep;

#[derive(Debug, Clone, Copy)]
pub(super) struct Footprint {
    pub(super) memory_mib: usize,
    pub(super) tasks: usize,
    pub(super) descriptors: usize,
}

impl Footprint {
    /// The current footprint. Tasks are those of the current runtime.
    pub(super) fn now() -> Footprint {
        let status = fs::read_to_string("/proc/self/status").expect("the status of this process");
        let anonymous = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("its memory");
        let kib: usize = anonymous.trim_end_matches("kB").trim().parse().expect("a number");

        Footprint {
            memory_mib: kib / 1024,
            tasks: Handle::current().metrics().num_alive_tasks(),
            descriptors: fs::read_dir("/proc/self/fd").expect("its descriptors").count(),
        }
    }

    /// The growth since this footprint was taken.
    pub(super) fn growth(self) -> Footprint {
        let now = Footprint::now();
        Footprint {
            memory_mib: now.memory_mib.saturating_sub(self.memory_mib),
            tasks: now.tasks.saturating_sub(self.tasks),
            descriptors: now.descriptors.saturating_sub(self.descriptors),
        }
    }

    /// Waits until the growth is within `allowed`. Returns the growth if it is not by the deadline.
    pub(super) async fn await_growth(self, allowed: Footprint, within: Duration) -> Result<Footprint, Footprint> {
        let deadline = Instant::now() + within;
        loop {
            let growth = self.growth();
            if growth.memory_mib <= allowed.memory_mib
                && growth.tasks <= allowed.tasks
                && growth.descriptors <= allowed.descriptors
            {
                return Ok(growth);
            }
            if Instant::now() >= deadline {
                return Err(growth);
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}
