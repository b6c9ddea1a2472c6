//! Requests for features that graven lacks. The Kafka port answers them like a Kafka cluster in
//! which the feature is unused, because admin consoles show an unsupported request as a failure.

use crate::errors::Code;
use crate::wire::{Decoded, Reader, Writer};

/// Answers `ListPartitionReassignments` with an empty list, because every node has every partition.
pub(crate) fn reassignments(to: &mut Writer) {
    to.throttle_since(0).error(&Ok(())).len(0);
}

/// Answers `DescribeAcls` with an error, because an empty list would claim that nobody has any
/// right.
pub(crate) fn acls(to: &mut Writer) {
    let disabled = Code::SecurityDisabled.because("graven has no ACLs; rights belong to tokens and certificates");
    to.throttle_since(0).error(&Err::<(), _>(disabled)).len(0);
}

/// Answers Kafka's `DescribeClientQuotas` request.
pub(crate) fn quotas(to: &mut Writer) {
    to.throttle_since(0).error(&Ok(())).len(0);
}

/// Answers Kafka's `DescribeUserScramCredentials` request.
pub(crate) fn scram_users(from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let users = from.array(Reader::string)?;
    let missing = Err::<(), _>(Code::ResourceNotFound.because("graven has no SCRAM users"));
    to.throttle_since(0).error(&Ok(())).array(users, |to, user| to.string(user).error(&missing).len(0));
    Ok(())
}
