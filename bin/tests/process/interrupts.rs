//! Tests that SIGINT and SIGTERM end commands that wait for an unavailable cluster.

use std::process::{Child, Stdio};
use std::thread;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::common::{Dev, PATIENCE, seeded, signal, wait_for};

/// Commands that install signal handlers. `work` is omitted, because it finishes its pending
/// request before it exits.
const COMMANDS: [&str; 13] = [
    "append /dev/null",
    "read --follow",
    "status --watch",
    "snapshot get total",
    "snapshot put total --offset 0 --allow-empty /dev/null",
    "elect e --observe",
    "elect e value -- true",
    "lock l -- true",
    "key put k value -- true",
    "bench append --live",
    "bench read --live",
    "bench lock --live",
    "bench stream --live",
];

/// A running command. Dropping it kills the process.
struct Waiting {
    command: &'static str,
    child: Child,
}

impl Waiting {
    /// Starts the command with a timeout beyond the test's deadline, so that it cannot time out.
    fn start(dev: &Dev, command: &'static str) -> Waiting {
        let timeout = format!("{}s", 4 * PATIENCE.as_secs());
        let args: Vec<&str> = ["--timeout", &timeout].into_iter().chain(command.split(' ')).collect();

        let child = dev.command(&args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Waiting { command, child: child.expect("starts") }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn interrupt_all(dev: &Dev, random: &mut StdRng) {
    let mut waiting = COMMANDS.map(|command| Waiting::start(dev, command));

    // The random delay varies the step at which a command receives the signal.
    thread::sleep(Duration::from_millis(random.random_range(1_000..3_000)));
    for Waiting { child, .. } in &waiting {
        let kind = if random.random() { Signal::INT } else { Signal::TERM };
        signal(i32::try_from(child.id()).expect("a process id"), kind);
    }

    for Waiting { command, child } in &mut waiting {
        wait_for(&format!("the end of `{command}`"), || child.try_wait().expect("wait"));
    }
}

#[test]
fn a_signal_ends_commands_without_a_majority() {
    let dev = Dev::start(3, &[]);
    dev.kill("n1");
    dev.kill("n2");
    interrupt_all(&dev, &mut seeded());
}

#[test]
fn a_signal_ends_commands_without_any_node() {
    let mut dev = Dev::start(1, &[]);
    assert!(dev.stop().success());
    interrupt_all(&dev, &mut seeded());
}
