//! Measures the speed of a snapshot transfer to another process, compared with QUIC alone and with
//! the disk alone. Asserts no limits.

use std::io::BufRead;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use graven_net::raw::{Lane, RawConnection, RawListener, RawSettings};
use graven_net::transport::Mtu;
use graven_test_support::is_long;
use graven_wal::{DIRECT_BYTES, Disk as _, DiskFile as _, WriteMode};

use super::*;

/// Environment variables for the child process [`a_receiver_that_is_timed`]: the test directory,
/// the address to connect to, and the bytes to receive over plain QUIC (0: fetch the snapshot
/// instead).
const DIRECTORY: &str = "GRAVEN_TEST_TIMED_DIR";
const ADDRESS: &str = "GRAVEN_TEST_TIMED_FROM";
const RAW_BYTES: &str = "GRAVEN_TEST_TIMED_RAW";
/// Prefix of the line on which the child process prints its elapsed time.
const TOOK: &str = "microseconds taken: ";
/// QUIC settings for the baseline measurement; the same as on connections between nodes.
const RAW: RawSettings = RawSettings { lane: Lane::Peer, mtu: Mtu::Auto, window_bytes: 1 << 20 };

/// Not a test by itself: the speed test runs it as a child process that times one download. Does
/// nothing without that test's environment variables.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receiver_that_is_timed() {
    let (Some(dir), Ok(address)) = (std::env::var_os(DIRECTORY), std::env::var(ADDRESS)) else { return };
    let dir = PathBuf::from(dir);
    let tls = TlsIdentity::load(tls_files(&dir, SELF)).unwrap();
    let raw: u64 = std::env::var(RAW_BYTES).unwrap().parse().unwrap();
    let took = if raw > 0 {
        let connection = RawConnection::dial(address.parse().unwrap(), "n1", RAW, &tls).await.unwrap();
        let took = connection.receive(raw).await.unwrap();
        connection.close();
        took
    } else {
        let fetcher = fetcher(RealDisk::open(dir.join(format!("n{SELF}"))), tls, 0);
        let peers =
            move || vec![Peer { name: "n1".to_owned(), id: 1, address: address.clone(), peer_address: String::new() }];
        let begin = Instant::now();
        fetcher.fetch(SnapshotWanted::Id(77), &peers, ANY).await.unwrap();
        begin.elapsed()
    };
    println!("{TOOK}{}", took.as_micros());
}

async fn timed(house: &House, address: SocketAddr, raw: u64) -> f64 {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &own_test("a_receiver_that_is_timed", module_path!()), "--nocapture"]);
    command.env(DIRECTORY, house.dir.path()).env(ADDRESS, address.to_string()).env(RAW_BYTES, raw.to_string());
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let lines = std::io::BufReader::new(child.stdout.take().unwrap()).lines();
    let read = move || {
        let said: Vec<String> = lines.map_while(Result::ok).collect();
        assert!(child.wait().unwrap().success(), "{said:?}");
        said.iter().find_map(|line| line.strip_prefix(TOOK)?.parse::<f64>().ok()).unwrap()
    };
    tokio::task::spawn_blocking(read).await.unwrap() / 1e6
}

/// Seconds to write `size` bytes in blocks of 1 MiB, bypassing the page cache, and to sync them.
fn disk_alone(disk: &RealDisk, size: u64) -> f64 {
    let file = match disk.create("ceiling", WriteMode::Direct) {
        // A snapshot's writer has the same fallback, for example on tmpfs.
        Err(error) if error.kind() == std::io::ErrorKind::Unsupported => {
            disk.create("ceiling", WriteMode::Buffered).unwrap()
        }
        created => created.unwrap(),
    };
    file.allocate(size).unwrap();
    let memory = vec![0x5a; (1 << 20) + DIRECT_BYTES as usize];
    let from = memory.as_ptr().align_offset(DIRECT_BYTES as usize);
    let block = &memory[from..from + (1 << 20)];
    let begin = Instant::now();
    for at in (0..size).step_by(block.len()) {
        file.write_at(at, block).unwrap();
    }
    file.sync_data().unwrap();
    let took = begin.elapsed().as_secs_f64();
    disk.remove("ceiling").unwrap();
    took
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_speed_of_a_transfer_is_told() {
    let (size, rounds) = if is_long() { (2 << 30, 5) } else { (8 * MIB, 1) };
    let house = House::new();
    let info = house.put(&[1], name(), size);
    house.tls(SELF);
    let (server, _) = house.serve(1, None, &Arc::default()).await;
    let raw = RawListener::bind(RAW, &house.tls(1)).unwrap();
    let raw_address = raw.address().unwrap();
    let mut all = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..rounds {
        let (took, ()) = tokio::join!(timed(&house, raw_address, size), raw.serve_one());
        all[0].push(took);
        let ceiling = house.disk(SELF);
        all[1].push(tokio::task::spawn_blocking(move || disk_alone(&ceiling, size)).await.unwrap());
        all[2].push(timed(&house, server.local_address(), 0).await);
        house.check(&info);
        body::remove(&house.disk(SELF), &body::file_of(77)).unwrap();
    }
    let [raw, disk, transfer] = all.map(|mut times| {
        times.sort_by(f64::total_cmp);
        size as f64 / 1e6 / times[times.len() / 2]
    });
    println!(
        "{size} bytes: QUIC alone {raw:.0} MB/s, disk alone {disk:.0} MB/s, a snapshot {transfer:.0} MB/s ({:.2} of QUIC, {:.2} of the disk)",
        transfer / raw,
        transfer / disk
    );
    server.close().await;
}
