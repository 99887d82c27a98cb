//! The command line: options that commands share, their values, help and usage errors.

pub(super) mod cluster;
pub(super) mod command_list;
pub(super) mod extended_args;
pub(super) mod features;
pub(super) mod omitted_cluster;
pub(super) mod option_values;
pub(super) mod restore_target;
pub(super) mod time_span;
pub(super) mod usage;
