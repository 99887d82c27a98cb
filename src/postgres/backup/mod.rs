//! The engines that make, keep and restore backups. Begin with [`backup_engine`].

pub(super) mod backup_commands;
pub mod backup_engine;
pub(super) mod backup_job;
pub(super) mod early_drop;
pub mod known_repository;
pub(super) mod pgbackrest;
