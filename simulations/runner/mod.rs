//! Generates the parameters of runs, executes them and reports the results.

pub mod campaign;
pub mod corpus;
pub mod final_states;
mod node_changes;
pub mod params;
pub mod run;
pub mod scenarios;
pub mod settings;
