//! What released versions have offered keeps working, and what they have stored opens whole.

#![allow(clippy::unwrap_used, reason = "a failed step is a failed test")]

mod library;
mod offers;
mod stored;
