//! Sessions that are opened while the client is busy.

use std::pin::pin;
use std::thread;
use std::time::Duration;

use futures_util::poll;

use crate::common::{Dev, SMALL_SEGMENTS, connect};

/// The runtime has one thread, so blocking it holds the request back, as a long queue would.
#[tokio::test]
async fn a_session_whose_request_has_waited_for_its_time_to_live_holds_locks() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    let ttl = Duration::from_secs(4);

    let mut opening = pin!(client.session(ttl));
    assert!(poll!(&mut opening).is_pending());
    thread::sleep(ttl);

    let session = opening.await.expect("opened");
    session.lock("late").await.expect("the session has expired in the queue");
}
