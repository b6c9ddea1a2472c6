//! `limits.plain_owner_only`: keeps the host's other users out of ports without credentials.
//!
//! Such a port listens on a loopback address, so the other end of each connection is a socket of
//! this host, and the kernel knows which user has created it.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::{fs, io};

use graven_net::server::{ErrorCode, Failure};
use tokio::net::TcpStream;

use crate::config::NodeConfig;

/// Admits the connections of root, of the node's user, and of the owner of its data directory.
#[derive(Debug)]
pub struct OwnerOnly {
    data_dir: PathBuf,
}

impl OwnerOnly {
    /// `None` if the ports ask for credentials, or serve every user.
    #[must_use]
    pub fn of(config: &NodeConfig) -> Option<OwnerOnly> {
        (config.http.plain && config.limits.plain_owner_only).then(|| OwnerOnly { data_dir: config.data_dir.clone() })
    }

    /// Checks who owns the other end of an accepted connection.
    ///
    /// # Errors
    /// `forbidden`: another user does, the socket is closed already, or the kernel does not tell.
    pub fn check(&self, stream: &TcpStream) -> Result<(), Failure> {
        let caller = match peer_user(stream) {
            Ok(Some(user)) if self.admits(user) => return Ok(()),
            Ok(Some(user)) => format!("this connection is of user {user}"),
            Ok(None) => "the caller has closed this connection".to_owned(),
            Err(cause) => format!("the kernel does not tell whose connection this is ({cause})"),
        };

        let next = "to serve all users of the host, set limits.plain_owner_only = false in each graven.toml";
        let message = format!("this port serves only the cluster's owner and root, and {caller}; {next}");
        Err(Failure::refused(ErrorCode::Forbidden, message))
    }

    fn admits(&self, user: u32) -> bool {
        user == 0
            || user == rustix::process::geteuid().as_raw()
            || fs::metadata(&self.data_dir).is_ok_and(|dir| dir.uid() == user)
    }
}

/// The user who owns the other end of a loopback connection. `None` if that socket is closed.
#[cfg(target_os = "linux")]
fn peer_user(stream: &TcpStream) -> io::Result<Option<u32>> {
    use netlink_packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
    use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
    use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage};
    use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

    /// With the loopback interface, the lookup also finds a socket that is bound to that device.
    const LOOPBACK: u32 = 1;
    const ANY_COOKIE: [u8; 8] = [0xff; 8];

    let local = stream.local_addr()?;
    let Ok(peer) = stream.peer_addr() else { return Ok(None) };
    let socket_id = SocketId {
        source_address: peer.ip().to_canonical(),
        source_port: peer.port(),
        destination_address: local.ip().to_canonical(),
        destination_port: local.port(),
        interface_id: LOOPBACK,
        cookie: ANY_COOKIE,
    };
    let mut request = NetlinkMessage::from(SockDiagMessage::InetRequest(InetRequest {
        family: if socket_id.source_address.is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id,
    }));
    request.header.flags = NLM_F_REQUEST;
    request.finalize();

    let mut buffer = [0; 4096];
    request.serialize(&mut buffer);
    let kernel =
        net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?;
    net::send(&kernel, &buffer[..request.buffer_len()], SendFlags::empty())?;
    // The kernel has queued its answer before `send` returns.
    let (len, _) = net::recv(&kernel, &mut buffer[..], RecvFlags::DONTWAIT)?;

    match NetlinkMessage::deserialize(&buffer[..len]).map_err(io::Error::other)?.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => {
            // A closed socket has no inode, and may be reported as root's. If the socket is gone,
            // the kernel may find a listener on its port instead.
            let is_open = found.header.inode != 0 && found.header.socket_id.destination_port == local.port();
            Ok(is_open.then_some(found.header.uid))
        }
        NetlinkPayload::Error(error) => Err(error.into()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn peer_user(_: &TcpStream) -> io::Result<Option<u32>> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::SocketAddr;

    use graven_test_support::skipped;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn an_open_connection_has_an_owner_and_a_closed_one_has_none() {
        let mapped = "::ffff:127.0.0.1";
        for (listens, dials) in [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", mapped), (mapped, mapped)] {
            if dials.contains(':') && TcpListener::bind("[::1]:0").await.is_err() {
                return skipped("this machine has no IPv6");
            }
            let listener = TcpListener::bind((listens, 0)).await.expect("bound");
            let address = SocketAddr::new(dials.parse().expect("valid"), listener.local_addr().expect("bound").port());
            let caller = std::net::TcpStream::connect(address).expect("connected");
            let (stream, _) = listener.accept().await.expect("accepted");

            let own = rustix::process::geteuid().as_raw();
            assert_eq!(peer_user(&stream).expect("an answer"), Some(own), "{dials} to {listens}");
            drop(caller);
            // A child process that another test is starting holds the socket until its `exec`.
            stream.readable().await.expect("the end of the input");
            assert_eq!(peer_user(&stream).expect("an answer"), None, "{dials} to {listens}");
        }
    }
}
