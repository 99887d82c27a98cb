//! The waiter of `pgherd_operations`, with the error of a command.

pub(crate) use pgherd_operations::waiter::Waiter;

/// What one look has found.
pub(crate) type Look<T> = pgherd_operations::waiter::Look<T, crate::CtlError>;
