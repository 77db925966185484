//! The command line, configuration errors and process behavior.

mod commands;
mod configurations;
mod dev;
mod export;
mod logins;
mod records;
mod scripts;
mod supervised;
