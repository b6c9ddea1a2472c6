//! The error types of the client library, one for each kind of operation. Each contains a
//! [`Failure`].

use graven_protocol::{ErrorCode, Failure, Outcome};

macro_rules! operation_error {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
        #[error(transparent)]
        pub struct $name(Box<Failure>);

        impl $name {
            /// The kind of error, for programs to match on. The error's message is meant only for
            /// people.
            #[must_use]
            pub fn code(&self) -> ErrorCode {
                self.0.code
            }

            /// Whether the failed operation certainly had no effect (*refused*), or may have taken
            /// effect (*unknown*).
            #[must_use]
            pub fn outcome(&self) -> Outcome {
                self.0.outcome
            }

            /// The wrapped [`Failure`], which also has the details.
            #[must_use]
            pub fn failure(&self) -> &Failure {
                &self.0
            }

            /// Unwraps the [`Failure`], for callers that handle all of the client's errors alike.
            #[must_use]
            pub fn into_failure(self) -> Failure {
                *self.0
            }
        }

        impl From<Failure> for $name {
            fn from(failure: Failure) -> $name {
                $name(Box::new(failure))
            }
        }
    };
}

operation_error! {
    /// No node was reached, or all nodes refused the client.
    ConnectError
}
operation_error! {
    /// An append was not acknowledged. [`AppendError::outcome`] tells whether it may have happened.
    AppendError
}
operation_error! {
    /// A subscription could not be opened. Errors of a running subscription are reported as a
    /// [`StreamError`].
    SubscribeError
}
operation_error! {
    /// A subscription ended early. All items before the error are complete and in order.
    StreamError
}
operation_error! {
    /// A [`Consumer`](super::Consumer) could not start, has ended, or has refused a call.
    ConsumeError
}
operation_error! {
    /// The error of any call that is not a connect, an append, a subscription or a consumer's.
    RequestError
}
