//! The end of the client's runtime, while another runtime continues to use the client.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use graven::{If, Start, SubscribeOptions};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use super::appends::at;
use super::caller::{Call, Caller, infallible};
use super::state::Service;

/// A use of a handle that has outlived its runtime. `check` yields false for an end of data.
struct Survivor {
    name: &'static str,
    check: BoxFuture<'static, bool>,
}

pub(super) fn end_runtime(runtime: Runtime, service: &Arc<Service>, rng: &mut StdRng) {
    let mut caller = Caller::new(service, rng.random());
    let mut survivors = runtime.block_on(open_handles(service, &mut caller));
    survivors.extend(new_calls(service));
    service.health.begin_fault();
    drop(runtime);

    Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
        tokio::spawn(service.health.clone().keep_time());
        let mut tasks = JoinSet::new();
        for survivor in survivors {
            let mut caller = caller.fork();
            tasks.spawn(async move {
                let name = format!("{} after its runtime", survivor.name);
                let is_right = caller.ok(&name, infallible(survivor.check)).await;
                caller.check(&name, is_right != Some(false), "an end of data without an error");
            });
        }
        while tasks.join_next().await.is_some() {}
    });
}

async fn open_handles(service: &Service, caller: &mut Caller) -> Vec<Survivor> {
    let client = &service.client;
    let mut survivors = Vec::new();

    let mut options = SubscribeOptions::new(Start::Beginning);
    options.window_bytes = 64 << 10;
    if let Some(mut items) = caller.ok("subscribe", client.subscribe_with(options)).await {
        survivors.push(Survivor::new("subscription", async move {
            while let Some(item) = items.next().await {
                if item.is_err() {
                    return true;
                }
            }
            false
        }));
    }

    if let Some(revision) = caller.ok("keys_revision", client.keys_revision()).await
        && let Some(mut watch) = caller.ok("watch", client.watch("unchanged", revision)).await
    {
        survivors.push(Survivor::new("watch", async move { watch.next().await.is_some() }));
    }

    // The queue has records, so a worker that can continue does not wait.
    if let Some(mut work) = caller.ok("work", client.stream("plain").work("survivor")).await {
        // Leaves a take in flight.
        let _ = work.next().now_or_never();
        survivors.push(Survivor::new("worker", async move { work.next().await.is_some() }));
    }

    if let Some(appender) = caller.ok("appender", client.appender()).await {
        survivors.push(Survivor::new("appender", async move {
            if let Ok(sent) = appender.send(["late"]).await {
                let _ = sent.await;
            }
            true
        }));
    }

    if let Some(session) = caller.ok("session", client.session(Duration::from_secs(2))).await {
        survivors.push(Survivor::any_answer("session", infallible(async move { session.lost().await })));
    }
    survivors
}

fn new_calls(service: &Service) -> [Survivor; 5] {
    let writer = service.client.clone();
    let keys = service.client.clone();
    let room = service.rooms[0].clone();
    let topic = service.topic.clone();
    let session = service.held.session().clone();
    [
        Survivor::any_answer("append", async move { writer.append(["late"]).await }),
        Survivor::any_answer("put", async move { keys.put("late", "yes", If::Any).await }),
        Survivor::any_answer("conditional append", async move { room.append_with(["late"], at(0)).await }),
        Survivor::any_answer("topic append", async move { topic.append(["late"]).await }),
        Survivor::any_answer("lock", async move { session.lock("late").await }),
    ]
}

impl Survivor {
    fn new(name: &'static str, check: impl Future<Output = bool> + Send + 'static) -> Survivor {
        Survivor { name, check: Box::pin(check) }
    }

    fn any_answer<T: 'static>(name: &'static str, call: impl Call<T> + 'static) -> Survivor {
        Survivor::new(name, call.answer().map(|_| true))
    }
}
