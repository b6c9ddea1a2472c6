//! The findings of a test that continues after its first failure.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{panic, thread};

/// Examples by kind of finding. Clones share the list.
#[derive(Clone, Default)]
pub(crate) struct Findings(Arc<Mutex<BTreeMap<String, Vec<String>>>>);

impl Findings {
    /// An empty list, which also receives the panics of all threads with the current thread's name.
    /// Otherwise tokio would hide a panic in a task of the client.
    pub(crate) fn with_panics() -> Findings {
        let findings = Findings::default();
        let shared = findings.clone();
        let test = thread_name();
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if thread_name() == test {
                let place = info.location().map(ToString::to_string).unwrap_or_default();
                shared.add(format!("panic at {place}"), info.to_string().lines().last().unwrap_or_default());
            }
            previous(info);
        }));
        findings
    }

    pub(crate) fn add(&self, kind: impl Into<String>, example: impl Display) {
        locked(&self.0).entry(kind.into().replace('\n', " ")).or_default().push(example.to_string());
    }

    /// One line for each kind of finding, with its count and its first example.
    pub(crate) fn report(&self) -> String {
        let kinds = locked(&self.0);
        let lines = kinds.iter().map(|(kind, examples)| format!("- {kind} ({} x): {}", examples.len(), examples[0]));
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// Unwinds like a bug in the application. Skips the panic hook, so it is no finding.
pub(crate) fn panic_on_purpose() -> ! {
    panic::resume_unwind(Box::new("on purpose"))
}

pub(crate) fn thread_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
