//! The parsing of the command line, and the program's description of itself.

pub(crate) mod arguments;
pub(crate) mod completions;
pub(crate) mod help;
pub(crate) mod man;
pub(crate) mod version;
