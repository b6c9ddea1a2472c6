//! Streams for requests that wait at a node: subscriptions, watches, takes and waits for locks.
//!
//! A node allows 256 streams on a connection. A *seat* is the right to keep one of them waiting.
//! The pool's connection has a few seats, so that a small program needs no second handshake. All
//! other seats are on further connections, which end when they are unused or the pool's one ends.

use std::sync::Arc;
use std::time::Duration;

use graven_protocol::{ErrorCode, Failure};
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::dial::Transports;
use super::link::{Link, TransportChoice};
use super::pool::ConnectionPool;
use crate::client::calls::Budget;
use crate::task;

const FIRST_SEATS: usize = 16;
const FURTHER_SEATS: u32 = 200;
/// How often a further connection is closed if all its seats are free.
const CLOSE_UNUSED_EVERY: Duration = Duration::from_secs(30);
/// How long callers share the failure of a dial, instead of dialling again.
const REDIAL_AFTER: Duration = Duration::from_millis(500);

/// The seats at one node.
pub(crate) struct Seats {
    node: String,
    address: String,
    first: Arc<Semaphore>,
    further: AsyncMutex<Further>,
}

#[derive(Default)]
struct Further {
    links: Vec<(Arc<Link>, Arc<Semaphore>)>,
    failed: Option<(Instant, Failure)>,
}

/// The connection for one request. Keep this value until the request has ended.
pub(crate) struct Seat {
    pub(crate) link: Arc<Link>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Seats {
    pub(crate) fn new(node: &str, address: &str) -> Arc<Seats> {
        let first = Arc::new(Semaphore::new(FIRST_SEATS));
        Arc::new(Seats { node: node.to_owned(), address: address.to_owned(), first, further: AsyncMutex::default() })
    }
}

impl ConnectionPool {
    /// The connection to the node of `link` for a request with this `budget`. Only for the client's
    /// own tasks.
    pub(crate) async fn seat(&self, link: &Arc<Link>, budget: Budget) -> Result<Seat, Failure> {
        if matches!(budget, Budget::Short | Budget::Urgent) {
            return Ok(Seat { link: link.clone(), _permit: None });
        }
        match link.seats.first.clone().try_acquire_owned() {
            Ok(permit) => Ok(Seat { link: link.clone(), _permit: Some(permit) }),
            Err(_) => task::boxed(self.further_seat(link)).await,
        }
    }

    /// Like [`ConnectionPool::seat`], at the leader.
    pub(crate) async fn leader_seat(self: &Arc<Self>, need: TransportChoice, budget: Budget) -> Result<Seat, Failure> {
        let link = self.leader_link_for(need).await?;
        tokio::select! {
            biased;
            seat = self.seat(&link, budget) => seat,
            () = self.superseded(&link) => Err(Failure::refused(ErrorCode::Unavailable, "another node leads now")),
        }
    }

    async fn further_seat(&self, first: &Arc<Link>) -> Result<Seat, Failure> {
        let Seats { node, address, further, .. } = &*first.seats;
        let mut further = further.lock().await;
        further.links.retain(|(link, _)| link.is_live());

        loop {
            for (link, seats) in &further.links {
                let Ok(permit) = seats.clone().try_acquire_owned() else { continue };
                let forwarded = if first.is_forwarded { link.forwarding_to(&first.name) } else { None };
                return Ok(Seat { link: forwarded.map_or_else(|| link.clone(), Arc::new), _permit: Some(permit) });
            }
            if let Some((_, failure)) = further.failed.as_ref().filter(|(at, _)| at.elapsed() < REDIAL_AFTER) {
                return Err(failure.clone());
            }

            let dialled = self.dial(node, address, Transports::Quic).await;
            let dialled = dialled.inspect_err(|failure| further.failed = Some((Instant::now(), failure.clone())))?;
            let link = Arc::new(Link { view: first.view.clone(), is_replaced: first.is_replaced.clone(), ..dialled });
            let seats = Arc::new(Semaphore::new(FURTHER_SEATS as usize));
            task::spawn(close_when_unused(first.clone(), link.clone(), seats.clone()));
            further.links.push((link, seats));
        }
    }
}

/// Closes a further connection. It ends with the `first` one at the latest, so the renewal of
/// certificates covers both.
async fn close_when_unused(first: Arc<Link>, link: Arc<Link>, seats: Arc<Semaphore>) {
    let unused = async {
        loop {
            tokio::time::sleep(CLOSE_UNUSED_EVERY).await;
            if let Ok(all) = seats.try_acquire_many(FURTHER_SEATS) {
                return all.forget();
            }
        }
    };
    tokio::select! {
        () = unused => {}
        _ = first.closed() => {}
    }
    link.close("done");
}
