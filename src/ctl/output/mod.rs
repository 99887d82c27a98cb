//! How results and errors reach the operator: colours, the pager, and output that is repeated.

pub(super) mod catch_up;
pub(super) mod colour;
pub(super) mod pager;
pub(super) mod report;
pub(super) mod watch;
