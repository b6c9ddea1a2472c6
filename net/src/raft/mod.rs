//! Raft's transport: messages and entries between nodes in [`peer`], and large transfers in
//! [`bulk`].

pub mod bulk;
pub mod peer;
