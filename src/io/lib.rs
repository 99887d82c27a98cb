//! System services that several layers use: clocks, files, random text, secrets, terminals, TLS.

pub mod alarm;
pub(crate) mod child;
pub mod clock;
pub(crate) mod distribution;
pub mod failure;
pub mod files;
pub(crate) mod interfaces;
pub(crate) mod priority;
pub mod random;
pub(crate) mod reach;
pub mod record;
mod repository;
pub mod secret_file;
pub(crate) mod spawn;
pub(crate) mod stop_request;
pub mod terminal;
pub mod tls;
pub mod web_page;
