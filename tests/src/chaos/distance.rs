//! Long, slow and lossy links between the nodes, which stay for a whole run.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};

use super::wires::{Spaces, host};
use crate::rng::Rng;

/// The link emulator at the router. Dropping it ends the process.
#[derive(Debug)]
pub(super) struct Distance {
    emulator: Child,
    /// One line of the emulator's input for each pair of nodes.
    pub(super) links: Vec<String>,
}

impl Distance {
    /// Draws a link for each pair of `nodes` nodes. Clients stay near all nodes.
    pub(super) fn start(spaces: &Spaces, nodes: u64, rng: &mut Rng) -> Result<Distance, String> {
        let loss_percent = *rng.pick(&[0.0, 0.0, 0.1, 1.0]);

        let mut links = Vec::new();
        for one in 1..=nodes {
            for other in one + 1..=nodes {
                let round_trip_ms = rng.pick(&[1, 20, 80, 170, 300, 600]);
                let megabits = rng.pick(&[50, 100, 1000]);
                let link = format!("round_trip_ms={round_trip_ms} megabits={megabits} loss_percent={loss_percent}");
                links.push(format!("{} {} {link}", host(one), host(other)));
            }
        }

        let emulator = spaces.program_at_router().arg("links").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let emulator = emulator.map_err(|cause| format!("cannot start the link emulator: {cause}"))?;
        let mut distance = Distance { emulator, links };
        distance.configure().ok_or("the link emulator has ended; it needs /dev/net/tun")?;
        Ok(distance)
    }

    fn configure(&mut self) -> Option<()> {
        writeln!(self.emulator.stdin.as_mut()?, "{}", self.links.join("\n")).ok()?;

        // The emulator confirms its start, and then each line.
        let mut confirmations = BufReader::new(self.emulator.stdout.as_mut()?).lines();
        confirmations.nth(self.links.len())?.ok().map(drop)
    }
}

impl Drop for Distance {
    fn drop(&mut self) {
        // Waiting closes the emulator's stdin, which ends it.
        let _ = self.emulator.wait();
    }
}
