//! Scheduled records: stored now, and appended when they are due.

use graven_protocol::first_append::{FirstAppend, Form};
use graven_protocol::scheduled::{DescribeScheduled, Due, Placement, Scheduled};
use graven_protocol::{ErrorCode, Failure, Outcome};

use crate::client::{AppendError, Batch, Client, IntoBatch, NamedStream, RequestError, TopicWriter, Transaction};

impl NamedStream {
    /// Stores `records` durably now. The cluster appends them atomically when they are `due`: at a
    /// [`SystemTime`](std::time::SystemTime), or after a [`Duration`](std::time::Duration). The
    /// records are appended exactly once, and not before the clocks of a majority have reached the
    /// due time. Creates the stream if necessary. Returns the number of records; their total size
    /// is limited to 2 MiB.
    ///
    /// ```no_run
    /// # use graven_net::client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.stream("mail").schedule(std::time::Duration::from_secs(600), ["reminder"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `conflict` when the cluster has the maximum of 2,000,000 waiting records, or the stream
    /// expires first; otherwise as [`Client::transact`].
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn schedule(&self, due: impl Into<Due>, records: impl IntoBatch) -> Result<u64, AppendError> {
        self.client().schedule(self.name(), (Placement::Stream, due.into()), records.into_batch(), None).await
    }

    /// Counts the pending scheduled records of this stream and its partitions. Needs the role read.
    ///
    /// # Errors
    /// `not_found`; `unavailable` or `timeout` when there is no leader; `forbidden`.
    pub async fn scheduled(&self) -> Result<Scheduled, RequestError> {
        self.client().run(&DescribeScheduled(self.name().to_owned())).await
    }
}

impl TopicWriter {
    /// Like [`NamedStream::schedule`]. Each record's key selects its partition at the due time. The
    /// append is atomic across partitions.
    ///
    /// # Errors
    /// As [`NamedStream::schedule`].
    pub async fn schedule(&self, due: impl Into<Due>, records: impl IntoBatch) -> Result<u64, AppendError> {
        self.client.schedule(&self.name, (Placement::ByKey, due.into()), records.into_batch(), None).await
    }
}

impl Client {
    /// Schedules records. If `lock` is set, the lock with that fencing token must be held. Public
    /// only for the `graven` command.
    #[doc(hidden)]
    pub async fn schedule(
        &self,
        name: &str,
        when: (Placement, Due),
        batch: Batch,
        lock: Option<u64>,
    ) -> Result<u64, AppendError> {
        let batch = batch.check(self.max_record_bytes())?;
        let count = batch.len() as u64;
        let bytes = batch.len_bytes() as u32;
        let (placement, due) = when;
        let transaction = Transaction::new().schedule_batch(name, placement, due, batch).under_lock(lock);

        let mut answer = self.inner.transact(transaction.clone()).await;
        if let Err(Failure { code: ErrorCode::NotFound, outcome: Outcome::Refused, .. }) = answer {
            let form = Form::Scheduled { due, count: count as u32 };
            let stream = self.stream(name);
            stream.open_for(FirstAppend { bytes, lock, form, ..FirstAppend::default() }).await?;
            answer = self.inner.transact(transaction).await;
            if let Err(Failure { outcome: Outcome::Refused, .. }) = answer {
                stream.undo_creation().await;
            }
        }
        Ok(answer.map(|_| count).map_err(Failure::without_line)?)
    }
}
