//! System services that several layers use: clocks, files, random text, secrets, terminals, TLS.

pub mod alarm;
mod cgroup;
pub mod child;
pub mod clock;
pub mod distribution;
pub mod failure;
pub mod files;
pub mod interfaces;
pub mod memory;
pub mod priority;
pub mod random;
pub mod reach;
pub mod record;
pub mod repository;
pub mod routing;
pub mod secret_file;
pub mod spawn;
pub mod stop_request;
pub mod terminal;
pub mod tls;
pub mod web_page;
