//! The files of the [archive](crate::archive): the archiver that writes them, and their readers.

pub mod archiver;
mod compaction;
pub mod file;
pub(crate) mod footprint;
mod format_1;
mod format_1_steps;
pub mod live;
mod lost;
pub(crate) mod packed;
mod packer;
pub mod plan;
pub mod reach;
pub mod reader;
pub mod remote;
pub(crate) mod size_survey;
mod steps;
#[cfg(test)]
mod tests;
