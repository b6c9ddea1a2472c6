//! An emulator of long, slow and lossy links, for kernels without netem.
//!
//! It runs in the network namespace of a test's router, and diverts all forwarded IPv4 packets
//! through a TUN device. Each line on stdin sets both directions between two addresses:
//!
//! ```text
//! 10.0.1.2 10.0.2.2 round_trip_ms=80 megabits=100 loss_percent=1 reorder_percent=1 mtu=1400
//! ```
//!
//! A property that is left out is that of a perfect link. The emulator prints `ok` when it is
//! ready, and after each line.

mod link;

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use tun_tap::{Iface, Mode};

use self::link::Link;

/// Emulates links until stdin ends.
///
/// # Errors
/// The namespace is not a test's router, the device cannot be created, or a line is invalid.
pub fn serve() -> Result<(), String> {
    if !shell("ip route show default")?.is_empty() {
        return Err("this namespace has a default route, so it is not the router of a test".to_owned());
    }

    let device = Iface::without_packet_info("links", Mode::Tun).map_err(|cause| format!("no TUN device: {cause}"))?;
    shell(DIVERT)?;

    let emulator = Arc::new(Emulator { device, state: Mutex::default(), earlier_packet: Condvar::new() });
    for work in [Emulator::keep_receiving, Emulator::keep_delivering] {
        let emulator = Arc::clone(&emulator);
        std::thread::spawn(move || work(&emulator));
    }

    println!("ok");
    for line in std::io::stdin().lines().map_while(Result::ok) {
        emulator.configure(&line).map_err(|why| format!("{line:?} {why}"))?;
        println!("ok");
    }
    Ok(())
}

struct Emulator {
    device: Iface,
    state: Mutex<State>,
    /// Notified when a new packet is due before all others.
    earlier_packet: Condvar,
}

#[derive(Default)]
struct State {
    /// The links by source and destination.
    links: HashMap<(Ipv4Addr, Ipv4Addr), Link>,
    /// The packets in flight, by arrival time and sequence number.
    packets: BTreeMap<(Instant, u64), Vec<u8>>,
}

impl Emulator {
    fn configure(&self, line: &str) -> Result<(), String> {
        let mut words = line.split_whitespace();
        let mut address = || words.next().and_then(|word| word.parse().ok()).ok_or("must begin with two addresses");
        let one = address()?;
        let other = address()?;

        let link = Link::parse(words)?;
        self.state().links.extend([((one, other), link.clone()), ((other, one), link)]);
        Ok(())
    }

    fn keep_receiving(&self) {
        let mut rng = StdRng::seed_from_u64(0);
        let mut buffer = [0; PACKET_BYTES_MAX];

        for sequence in 0.. {
            let Ok(len) = self.device.recv(&mut buffer) else { return };
            let packet = &buffer[..len];
            let Some(addresses) = addresses_of(packet) else { continue };

            let mut state = self.state();
            let Some(link) = state.links.get_mut(&addresses) else {
                self.deliver(packet);
                continue;
            };
            let Some(arrival) = link.send(Instant::now(), len, &mut rng) else { continue };

            if state.packets.first_key_value().is_none_or(|((first, _), _)| arrival < *first) {
                self.earlier_packet.notify_one();
            }
            if state.packets.len() < PACKETS_MAX {
                state.packets.insert((arrival, sequence), packet.to_vec());
            }
        }
    }

    fn keep_delivering(&self) {
        let mut state = self.state();
        loop {
            let now = Instant::now();
            while let Some(first) = state.packets.first_entry().filter(|first| first.key().0 <= now) {
                self.deliver(&first.remove());
            }

            let wait = state.packets.first_key_value().map_or(Duration::MAX, |((arrival, _), _)| *arrival - now);
            let woken = self.earlier_packet.wait_timeout(state, wait.max(WAIT_MIN));
            (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn deliver(&self, packet: &[u8]) {
        let _lost = self.device.send(packet);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The source and destination of an IPv4 packet.
fn addresses_of(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let address_at = |at: usize| Some(Ipv4Addr::from(*packet.get(at..)?.first_chunk::<4>()?));
    let is_ipv4 = packet.first()? >> 4 == 4;
    address_at(12).zip(address_at(16)).filter(|_| is_ipv4)
}

fn shell(script: &str) -> Result<Vec<u8>, String> {
    let output = Command::new("sh").args(["-ec", script]).output().map_err(|cause| format!("no shell: {cause}"))?;
    if output.status.success() { Ok(output.stdout) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// Routes every packet into the device, except those that come out of it. Rules that are added
/// later, such as the cuts of `chaos`, take precedence.
const DIVERT: &str = "
    for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$filter; done
    ip link set links txqueuelen 10000 up
    ip route add default dev links table 100
    ip rule add not iif links lookup 100";

/// The MTU of the device.
const PACKET_BYTES_MAX: usize = 1500;
/// Number of packets in flight beyond which new ones are lost: 300 MB.
const PACKETS_MAX: usize = 200_000;
/// The shortest sleep between deliveries. Waking for each packet would cost a processor.
const WAIT_MIN: Duration = Duration::from_micros(250);
