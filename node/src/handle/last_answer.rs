//! A cache of one answer, for a question that many callers ask at about the same time.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// A cache of one entry: the most recent question, when it was answered, and the answer.
#[derive(Debug)]
pub struct LastAnswer<Q, A>(Mutex<Option<(Q, Instant, A)>>);

impl<Q, A> Default for LastAnswer<Q, A> {
    fn default() -> LastAnswer<Q, A> {
        LastAnswer(Mutex::default())
    }
}

impl<Q: PartialEq, A: Clone> LastAnswer<Q, A> {
    /// Returns the cached answer if it is for `question` and younger than `max_age`. Otherwise
    /// awaits `ask` and returns its result. Concurrent callers wait until the first caller's `ask`
    /// has finished.
    pub async fn get(&self, question: Q, max_age: Duration, ask: impl Future<Output = A>) -> A {
        let mut last = self.0.lock().await;
        if let Some((of, at, answer)) = &*last
            && *of == question
            && at.elapsed() < max_age
        {
            return answer.clone();
        }
        let answer = ask.await;
        *last = Some((question, Instant::now(), answer.clone()));
        answer
    }
}
