//! Disruptions during a run: random faults, panics, membership changes and home region moves.

pub mod activities;
pub mod chaos;
pub mod nodes;
pub mod operator;
