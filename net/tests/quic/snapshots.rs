//! Snapshots between clients and nodes: uploads with a wrong digest, uploads that stall, and
//! clients with many downloads.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use graven_net::client::{ErrorCode, Outcome};
use graven_net::protocol::snapshots::{BLOCK_BYTES, CHUNK_BYTES, PutAnswer, PutRequest, message_block};
use graven_net::protocol::{ALPN, StreamKind};
use graven_net::tls::Role;
use graven_net::wire;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::attacker::{Attacker, crypto, exchange, host, put_with_wrong_digest};
use crate::common::PATIENCE;
use crate::fake::Cluster;
use crate::long_path::until;

async fn wait_until_no_upload_is_held(cluster: &Cluster) {
    until("no upload is held", || cluster.faults("n1").uploads.load(Ordering::SeqCst) == 0).await;
}

#[tokio::test]
async fn an_upload_with_a_wrong_digest_is_refused_and_discarded() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let body = vec![7; CHUNK_BYTES + 3];
    let taken = client.put_snapshot("a", 0, &body[..]).await.expect("the digest is right");
    assert_eq!(taken.bytes, body.len() as u64);
    let issued = cluster.authority.issue_client("raw", Role::Admin).unwrap();
    let raw = Attacker::new(host(1), crypto(ALPN, Some((&issued.certificate_pem, &issued.key_pem))));
    let connection = raw.client(cluster.server("n1").local_address()).await.unwrap();
    let refused = put_with_wrong_digest(&connection, 0, &body).await;
    assert_eq!((refused.code, refused.outcome), (ErrorCode::Damaged, Outcome::Refused), "{refused:?}");
    wait_until_no_upload_is_held(&cluster).await;
    client.put_snapshot("a", 0, &body[..]).await.expect("the next upload is refused");
}

#[tokio::test]
async fn an_upload_with_a_damaged_description_is_refused() {
    let cluster = Cluster::start(1).await;
    let issued = cluster.authority.issue_client("raw", Role::Admin).unwrap();
    let raw = Attacker::new(host(1), crypto(ALPN, Some((&issued.certificate_pem, &issued.key_pem))));
    let connection = raw.client(cluster.server("n1").local_address()).await.unwrap();

    // One flipped bit turns the name "a" into "c", and the request still decodes.
    let encode = |name: &str| wire::encode::<1024>(&PutRequest { name: name.into(), offset: 0, bytes: None }).unwrap();
    let intact = message_block(&encode("a"));
    let stream = [&[StreamKind::PutSnapshot as u8][..], &intact[..BLOCK_BYTES], &encode("c")].concat();
    let reply = exchange(&connection, &stream).await;

    let answer = wire::decode::<4096, PutAnswer>(&reply[BLOCK_BYTES..]);
    let Ok(PutAnswer::Failed(refused)) = answer else { panic!("the upload was not refused at once: {answer:?}") };
    assert_eq!((refused.code, refused.outcome), (ErrorCode::Damaged, Outcome::Refused), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_upload_times_out() {
    let cluster = Cluster::tuned(1, |config| config.upload_idle = Duration::from_secs(2)).await;
    let client = cluster.client().await;
    // The client sends one and a half chunks, and then nothing more while the pipe stays open.
    let (mut source, pipe) = tokio::io::duplex(CHUNK_BYTES * 2);
    source.write_all(&vec![7; CHUNK_BYTES * 3 / 2]).await.unwrap();
    let refused =
        tokio::time::timeout(PATIENCE, client.put_snapshot("a", 0, pipe)).await.expect("the upload does not end");
    let refused = refused.expect_err("an incomplete upload was accepted");
    assert_eq!((refused.code(), refused.outcome()), (ErrorCode::Timeout, Outcome::Refused), "{refused}");
    assert!(refused.to_string().contains("put it again"), "{refused}");
    wait_until_no_upload_is_held(&cluster).await;
    drop(source);
    client.put_snapshot("a", 0, &b"whole"[..]).await.expect("the next upload is refused");
}

/// The upload takes longer than the node's timeout, and never fills a chunk.
#[tokio::test(flavor = "multi_thread")]
async fn a_trickling_upload_succeeds() {
    const IDLE: Duration = Duration::from_secs(3);

    let cluster = Cluster::tuned(1, |config| config.upload_idle = IDLE).await;
    let client = cluster.client().await;

    let (mut source, pipe) = tokio::io::duplex(CHUNK_BYTES);
    let trickle = async move {
        for _ in 0..40 {
            source.write_all(&[7; 100]).await.unwrap();
            tokio::time::sleep(IDLE / 30).await;
        }
    };

    let (stored, ()) = tokio::join!(client.put_snapshot("a", 0, pipe), trickle);
    assert_eq!(stored.expect("the upload was given up").bytes, 4000);
}

/// One client has at most three quarters of the slots, however many connections it uses.
#[tokio::test(flavor = "multi_thread")]
async fn one_client_cannot_use_all_download_slots() {
    let cluster = Cluster::start(1).await;
    let mut config = cluster.config("greedy", Role::Read);
    config.timeout = Duration::from_secs(3);
    let mut held = Vec::new();
    let refused = loop {
        let client = cluster.connect(config.clone()).await.unwrap();
        match client.get_snapshot("a").await {
            Ok((info, mut reader)) => {
                // The download has begun, and the client reads no more of it.
                reader.read_exact(&mut [0; 10]).await.unwrap();
                assert!(info.bytes > 0);
                held.push((client, reader));
            }
            Err(refused) => break refused,
        }
        assert!(held.len() < 16, "one client has all downloads");
    };
    assert_eq!(held.len(), 12, "{refused}");
    assert_eq!(refused.code(), ErrorCode::Unavailable, "{refused}");
    assert!(refused.to_string().contains("greedy"), "{refused}");
    let (_, mut reader) = cluster.client().await.get_snapshot("a").await.expect("another client is refused");
    reader.read_exact(&mut [0; 10]).await.unwrap();
    held.pop();
    let until = Instant::now() + PATIENCE;
    while let Err(refused) = cluster.connect(config.clone()).await.unwrap().get_snapshot("a").await {
        assert!(Instant::now() < until, "the slot of the ended download is not free: {refused}");
    }
}
