//! A node with its service, in one process.

use std::any::Any;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use socket2::SockRef;
use uc_client::{Engine, EngineConfig, PollHalf, SendHalf};
use uc_gateway::{Edge, EdgeConfig};
use uc_node::{CryptoConfig, Node, NodeConfig, PurgePolicy, ServicesConfig, Settings};
use uc_service::{
    ApplyCtx, RawStateMachine, ServiceBuilder, ServiceConfig, Sessioned, SnapshotError, WholeStateSnapshot,
};

use crate::{APPLICATION, IN_FLIGHT_MAX, PATIENCE, Result};

const NODES: u32 = 3;
/// A full window overflows the system's default buffers.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Holds 1,024 records of 256 bytes, which the default does not.
const ADMISSION_BYTES: u64 = 1 << 20;
/// Ten times the default, because the nodes share their cores.
const ELECTION_TIMEOUT_NS: u64 = 1_500_000_000;

#[derive(Clone, Copy, PartialEq)]
pub enum Purpose {
    Embedded,
    Served,
}

pub struct Member {
    pub node: Node,
    pub link: (SendHalf, PollHalf),
    id: u32,
    directory: PathBuf,
    /// The service and the gateway, which run until they are dropped.
    running: Vec<Box<dyn Any>>,
}

impl Member {
    pub fn start(purpose: Purpose, home: &Path, id: u32, base_port: u16) -> Result<Member> {
        let config = node_config(purpose, home, id, base_port);
        let directory = config.instance_dir.clone();

        let socket = UdpSocket::bind(config.bind)?;
        SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
        SockRef::from(&socket).set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
        let node = Node::start_with_socket(config, socket)?;

        let config = ServiceConfig::new(&directory, APPLICATION).with_boot_wait(PATIENCE);
        let machine = Nothing { position: None };
        let service: Box<dyn Any> = match purpose {
            Purpose::Embedded => Box::new(ServiceBuilder::new(config, machine).start()?),
            Purpose::Served => {
                Box::new(ServiceBuilder::new(config, Sessioned::new(machine, Default::default())).start()?)
            }
        };

        let config = EngineConfig { boot_wait: PATIENCE, request_timeout: PATIENCE, ..EngineConfig::default() };
        let link = Engine::attach(&directory, APPLICATION, config)?;
        Ok(Member { node, link, id, directory, running: vec![service] })
    }

    pub fn open_gateway(&mut self, port: u16) -> Result<()> {
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let gateway = Edge::start(EdgeConfig {
            instance_dir: self.directory.clone(),
            app_id: APPLICATION.into(),
            listen,
            members: vec![uc_gateway::Member { node_id: self.id, gateway: listen.to_string() }],
            per_conn_inflight: IN_FLIGHT_MAX,
            request_timeout: PATIENCE,
            ..EdgeConfig::defaults()
        })?;
        self.running.push(Box::new(gateway));
        Ok(())
    }
}

/// The settings of the library's daemon, apart from this file's constants.
fn node_config(purpose: Purpose, home: &Path, id: u32, base_port: u16) -> NodeConfig {
    let address = |id: u32| SocketAddr::from((Ipv4Addr::LOCALHOST, base_port + id as u16));
    let crypto = match purpose {
        Purpose::Embedded => CryptoConfig::Disabled,
        Purpose::Served => CryptoConfig::Enabled {
            key_path: home.join(format!("key{id}")),
            allowlist_path: home.join("allowlist"),
            rotation: Default::default(),
        },
    };

    NodeConfig {
        id,
        app_id: APPLICATION.into(),
        instance_dir: home.join(format!("n{id}")),
        bind: address(id),
        members: (0..NODES).map(|id| (id, address(id))).collect(),
        learners: Vec::new(),
        services: ServicesConfig::single(Nothing::NAME),
        crypto,
        max_payload: NodeConfig::full_max_payload(purpose == Purpose::Served),
        admission_bytes_default: ADMISSION_BYTES,
        election_timeout_min_ns: ELECTION_TIMEOUT_NS,
        election_timeout_max_ns: 2 * ELECTION_TIMEOUT_NS,
        buffer_bytes: 64 << 20,
        journal_segment_bytes: uc_node::DEFAULT_JOURNAL_SEGMENT_BYTES,
        purge: PurgePolicy::Disabled,
        seed: uc_node::config_file::default_seed_for(id),
        settings_genesis: Settings::genesis_default(),
        force_jumbo_frames: false,
        faults: Default::default(),
    }
}

/// A machine whose only state is the position of its last record.
struct Nothing {
    position: Option<u64>,
}

impl RawStateMachine for Nothing {
    const NAME: &'static str = "nothing";

    fn apply(&mut self, context: &mut ApplyCtx, _record: &[u8], _response: &mut Vec<u8>) {
        self.position = Some(context.position);
    }

    fn query(&self, _query: &[u8], _response: &mut Vec<u8>) {}

    fn last_applied(&self) -> Option<u64> {
        self.position
    }
}

impl WholeStateSnapshot for Nothing {
    fn encode_state(&self) -> std::result::Result<Vec<u8>, SnapshotError> {
        Ok(self.position.map_or_else(Vec::new, |position| position.to_le_bytes().to_vec()))
    }

    fn decode_state(&mut self, state: &[u8]) -> std::result::Result<(), SnapshotError> {
        self.position = state.first_chunk().copied().map(u64::from_le_bytes);
        Ok(())
    }
}
