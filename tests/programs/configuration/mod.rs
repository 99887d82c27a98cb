//! Configuration files, valid and invalid, as users write them, and files that the agent generates.

mod broken;
mod certificates;
mod fixture;
mod generated;
mod open_access;
mod real;
mod variables;
