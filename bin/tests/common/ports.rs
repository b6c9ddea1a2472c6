//! Reserves ports for the nodes of a test: see "Ports" in `tests/README.md`.

use std::cell::RefCell;
use std::net::UdpSocket;
use std::ops::Range;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread;

use graven_test_support::watch;

use super::wait_for;

/// The port range of the process tests. It lies below the ports of `graven bench` and the system's
/// ephemeral ports.
const PORTS: Range<u16> = 10_000..20_000;
/// Each node gets a block of this many ports.
const PORTS_PER_BLOCK: u16 = 10;
const BLOCKS: u16 = (PORTS.end - PORTS.start) / PORTS_PER_BLOCK;
/// The number of ports at the start of a block that must be free.
const CHECKED_PORTS: u16 = 3;
/// The last port of a block, which no node uses. Binding it reserves the block.
const RESERVATION: u16 = PORTS_PER_BLOCK - 1;

/// The block at which the next search starts. Taking blocks in turn leaves no small gaps, and
/// delays the reuse of a block.
static NEXT_BLOCK: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(rand::random_range(0..BLOCKS)));

thread_local! {
    /// The reservations of a test, which end with the test's thread.
    static RESERVED: RefCell<Vec<UdpSocket>> = const { RefCell::new(Vec::new()) };
}

/// Reserves free ports for this many nodes until the calling test ends, and returns the first.
///
/// Clusters never share ports, not even those of concurrent test runs: otherwise a restarted node
/// might find its port taken.
pub(crate) fn free_base_port(nodes: u16) -> u16 {
    assert!(thread::current().name().is_some(), "reserve ports in the test's own thread, which outlives its nodes");
    // Starts the test's deadline, because tests of embedded nodes call no other fixture.
    watch();

    wait_for("free ports", || {
        let mut next_block = NEXT_BLOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let first = find_blocks(*next_block, nodes, try_reserve)?;
        *next_block = first + nodes;
        Some(first_port(first))
    })
}

/// Returns the first of `count` adjacent blocks that `reserve` accepts. The search begins at
/// `start`, wraps around and tries every block, because another process may hold most of them.
fn find_blocks(start: u16, count: u16, reserve: impl Fn(Range<u16>) -> bool) -> Option<u16> {
    let candidates = (start..BLOCKS).chain(0..start);
    candidates.filter(|first| first + count <= BLOCKS).find(|&first| reserve(first..first + count))
}

/// Reserves all of these blocks, or none.
fn try_reserve(blocks: Range<u16>) -> bool {
    let sockets: Option<Vec<UdpSocket>> = blocks.map(reserve_block).collect();
    let Some(sockets) = sockets else { return false };

    RESERVED.with_borrow_mut(|reserved| reserved.extend(sockets));
    true
}

fn reserve_block(block: u16) -> Option<UdpSocket> {
    let first = first_port(block);
    let reservation = bind(first + RESERVATION)?;
    let is_free = (first..first + CHECKED_PORTS).all(|port| bind(port).is_some());
    is_free.then_some(reservation)
}

fn first_port(block: u16) -> u16 {
    PORTS.start + block * PORTS_PER_BLOCK
}

fn bind(port: u16) -> Option<UdpSocket> {
    UdpSocket::bind(("127.0.0.1", port)).ok()
}

#[test]
fn one_search_finds_the_only_free_blocks_from_any_start() {
    const NODES: u16 = 3;

    for first_free in [0, 1, BLOCKS / 2, BLOCKS - NODES] {
        // Blocks beyond the last one count as free, so that the test fails if they are tried.
        let is_free = |blocks: Range<u16>| blocks.start == first_free || blocks.end > BLOCKS;
        for start in 0..=BLOCKS {
            assert_eq!(find_blocks(start, NODES, is_free), Some(first_free), "from block {start}");
        }
    }
}

#[test]
fn a_reservation_lasts_until_its_test_ends() {
    let test = thread::Builder::new().name("reserving".to_owned()).spawn(|| {
        let reservation = free_base_port(1) + RESERVATION;
        assert!(bind(reservation).is_none(), "port {reservation} is not reserved");
        reservation
    });
    let reservation = test.expect("a thread").join().expect("no panic");

    // A child that another test has just forked holds a copy of the socket until its `exec`.
    wait_for("the end of the reservation", || bind(reservation));
}
