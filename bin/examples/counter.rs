//! The program of `docs/use/embedding.md` that embeds nodes.

use std::io::{Read, Write};
use std::path::Path;

use graven::config::NodeConfig;
use graven::init::{NewCluster, NewNode};
use graven::{ApplyError, Consistency, Node, Record, StateMachine, WriteSnapshot};

/// The sum of all numbers in the log.
#[derive(Clone, Default)]
struct Counter {
    sum: u64,
}

impl StateMachine for Counter {
    type Response = u64;
    type Snapshot = Counter;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        for record in batch {
            // Clients can append other bytes than a number. All nodes must ignore such a record
            // alike.
            let number = std::str::from_utf8(&record.payload).ok().and_then(|text| text.parse::<u64>().ok());
            self.sum = self.sum.wrapping_add(number.unwrap_or(0));
            out.push(self.sum);
        }
        Ok(())
    }

    fn snapshot(&mut self) -> Counter {
        self.clone()
    }

    fn restore(reader: &mut dyn Read) -> std::io::Result<Counter> {
        let mut bytes = [0; 8];
        reader.read_exact(&mut bytes)?;
        Ok(Counter { sum: u64::from_le_bytes(bytes) })
    }
}

impl WriteSnapshot for Counter {
    fn write(self, out: &mut dyn Write) -> std::io::Result<()> {
        out.write_all(&self.sum.to_le_bytes())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let sum = count_to_100(Path::new("counter-demo"), 5640).await?;
    println!("each of the three nodes has the sum {sum}");
    Ok(())
}

/// Runs three nodes, whose files are in `dir`, until they have added up the numbers from 1 to 100.
pub(crate) async fn count_to_100(dir: &Path, port: u16) -> Result<u64, Box<dyn std::error::Error>> {
    if !dir.exists() {
        // A node takes four ports, PORT to PORT+3; an embedded one does not open the last.
        let new = |n: u16| NewNode { name: format!("n{n}"), host: "127.0.0.1".to_owned(), port: port + 10 * n };
        NewCluster { dir: dir.to_owned(), nodes: (1..=3).map(new).collect(), settings: Vec::new() }.create()?;
    }
    let mut nodes = Vec::new();
    for n in 1..=3 {
        let config = NodeConfig::load(dir.join(format!("n{n}/graven.toml")))?;
        nodes.push(Node::start(config, Counter::default()).await?);
    }

    // Any node takes a record. The call waits for a leader, and the record is applied once.
    nodes[0].submit("1").await?;
    let sums = nodes[1].submit_batch((2..=100).map(|number| number.to_string())).await?;
    let sum = sums[98];

    for node in &nodes {
        // Sees every record that was acknowledged before, also on a follower.
        assert_eq!(node.query(Consistency::Linearizable, |counter| counter.sum).await?, sum);
    }
    for node in &nodes {
        node.shutdown().await?;
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use graven::testing::Cluster;

    use super::*;

    #[tokio::test]
    async fn the_sum_survives_the_leader() -> Result<(), Box<dyn std::error::Error>> {
        let cluster = Cluster::start(3, |_name| Counter::default()).await?;
        let leader = cluster.leader().await?;
        assert_eq!(leader.submit("5").await?, 5);

        cluster.kill(leader.name()).await?;
        assert_eq!(cluster.nodes()[0].submit("7").await?, 12);

        let restarted = cluster.restart(leader.name(), Counter::default()).await?;
        cluster.leader().await?;
        assert_eq!(restarted.query(Consistency::Linearizable, |counter| counter.sum).await?, 12);
        Ok(())
    }
}
