//! The congestion controller, with the settings of connections between nodes, on simulated paths.
//!
//! Both ends are quinn's real state machines. Time is simulated, so a seed always gives the same
//! figures. `--nocapture` prints them, and `GRAVEN_LONG=1` tries more seeds.

#![allow(clippy::unwrap_used, reason = "the setup of a test")]

mod bottleneck;
mod host;
mod network;

use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;

use graven_net::transport::{Profile, WINDOW_BYTES_MAX};
use graven_test_support::is_long;
use quinn_proto::{TransportConfig, VarInt};

use crate::bottleneck::Path;
use crate::network::Network;

fn seeds() -> Range<u64> {
    if is_long() { 0..4 } else { 0..1 }
}

fn ours() -> Arc<TransportConfig> {
    Profile::peer_append(WINDOW_BYTES_MAX).build_bulk(Ipv4Addr::new(192, 0, 2, 1).into())
}

/// A flow that behaves like TCP: plain Cubic, and an acknowledgement for every second packet.
fn loss_based() -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config.stream_receive_window(VarInt::from_u32(8 << 20));
    Arc::new(config)
}

/// For each seed, a network in which our flow has been running for this time.
fn started(path: Path, seconds: f64) -> impl Iterator<Item = Network> {
    seeds().map(move |seed| {
        let mut network = Network::new(path, seed);
        network.add_flow(&ours());
        network.run(seconds);
        network
    })
}

fn lossy(megabits: f64, round_trip_ms: f64) -> Path {
    Path { loss_percent: 1.0, ..Path::new(megabits, round_trip_ms) }
}

#[test]
fn random_loss_leaves_most_of_a_long_link() {
    for path in [lossy(100.0, 20.0), lossy(100.0, 80.0)] {
        for mut network in started(path, 1.0) {
            assert!(network.run(5.0).shares[0] > 0.7);
        }
    }
}

#[test]
fn jitter_is_not_taken_for_a_queue() {
    for mut network in started(Path { jitter_ms: 5.0, ..lossy(50.0, 20.0) }, 1.0) {
        assert!(network.run(5.0).shares[0] > 0.6);
    }
}

#[test]
fn random_loss_leaves_most_of_a_lan() {
    for mut network in started(Path { queue_ms: 2.0, ..lossy(500.0, 0.3) }, 0.2) {
        assert!(network.run(0.5).shares[0] > 0.7);
    }
}

#[test]
fn a_short_queue_drops_few_packets() {
    for (megabits, round_trip_ms, queue_ms, seconds) in
        [(50.0, 2.0, 5.0, 2.0), (50.0, 80.0, 5.0, 6.0), (100.0, 20.0, 5.0, 2.0), (500.0, 0.3, 0.5, 0.3)]
    {
        for mut network in started(Path { queue_ms, ..Path::new(megabits, round_trip_ms) }, seconds / 2.0) {
            let figures = network.run(seconds);
            assert!(figures.dropped_percent < 8.0 && figures.shares[0] > 0.6);
        }
    }
}

/// This queue holds nine packets, and quinn sends bursts of ten. Plain Cubic loses as many.
#[test]
fn a_queue_that_is_shorter_than_a_burst_is_not_flooded() {
    for mut network in started(Path { queue_ms: 5.0, ..Path::new(20.0, 2.0) }, 1.5) {
        assert!(network.run(3.0).dropped_percent < 12.0);
    }
}

#[test]
fn ecn_marks_keep_a_queue_from_filling() {
    for seed in seeds() {
        let mut network = Network::new(Path { queue_ms: 25.0, mark_ms: Some(5.0), ..Path::new(60.0, 20.0) }, seed);
        network.add_flow(&ours());

        let figures = network.run(5.0);
        assert!(figures.dropped_percent == 0.0 && figures.shares[0] > 0.7);
    }
}

#[test]
fn a_loss_based_flow_keeps_a_third_of_the_link_or_a_quarter_at_short_queues() {
    let long_queues = [(20.0, 20.0, 20.0), (20.0, 80.0, 80.0), (20.0, 20.0, 100.0)];
    let short_queues = [(20.0, 2.0, 5.0), (50.0, 20.0, 5.0), (50.0, 80.0, 10.0)];
    for (paths, least_share) in [(long_queues, 1.0 / 3.0), (short_queues, 1.0 / 4.0)] {
        for (megabits, round_trip_ms, queue_ms) in paths {
            for mut network in started(Path { queue_ms, ..Path::new(megabits, round_trip_ms) }, 1.0) {
                network.add_flow(&loss_based());
                network.run(5.0);
                assert!(network.run(15.0).shares[1] > least_share);
            }
        }
    }
}

#[test]
fn a_queue_that_was_there_first_is_not_taken_for_distance() {
    for seed in seeds() {
        let mut network = Network::new(Path { queue_ms: 60.0, ..Path::new(20.0, 20.0) }, seed);
        network.add_flow(&loss_based());
        network.run(3.0);

        network.add_flow(&ours());
        network.run(5.0);
        assert!(network.run(15.0).shares[0] > 1.0 / 3.0);
    }
}

#[test]
fn a_lossy_route_that_becomes_longer_is_used_again() {
    for mut network in started(Path { queue_ms: 20.0, ..lossy(20.0, 1.0) }, 1.0) {
        network.bottleneck.path = lossy(20.0, 80.0);
        network.run(8.0);
        assert!(network.run(4.0).shares[0] > 0.7);
    }
}

#[test]
fn random_loss_is_tolerated_after_a_migration() {
    for mut network in started(lossy(20.0, 20.0), 1.0) {
        network.move_receiver();
        network.bottleneck.path = lossy(50.0, 40.0);
        network.run(2.0);
        assert!(network.run(3.0).shares[0] > 0.7);
    }
}

#[test]
fn a_retry_does_not_make_a_near_client_distant() {
    let profile = Profile::client(WINDOW_BYTES_MAX);
    for (round_trip_ms, is_distant) in [(1.0, false), (20.0, true)] {
        let mut network = Network::new(Path { queue_ms: 20.0, ..Path::new(100.0, round_trip_ms) }, 0);
        network.add_flow(&profile.build(Ipv4Addr::new(192, 0, 2, 1).into()));
        network.hosts[0].retries = true;

        network.run(0.3);

        assert_eq!(Some(network.hosts[1].initial_window()) == profile.distant_window, is_distant);
    }
}
