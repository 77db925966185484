//! Tools for evaluating Atoll on one machine: `atoll dev`, `atoll bench` and `atoll wan`.
//!
//! This module adds its commands to the production commands. No other module depends on it, so a
//! server can be built without the `devtools` feature (decision 0061).

mod bench;
mod dev;
mod wan;

use std::process::ExitCode;

use clap::Subcommand;

use crate::client_command;

#[derive(Debug, Subcommand)]
enum Command {
    /// Run all regions of a regions.toml in one process, for development
    Dev(dev::DevArgs),
    #[command(flatten)]
    Production(crate::Command),
    /// Measure a node's throughput and latency
    Bench(bench::BenchArgs),
    /// Run or control a relay that simulates latency, packet loss and partitions between regions
    Wan(wan::WanArgs),
}

/// Entry point of the default binary. Runs a lab or production command and returns its exit code.
pub fn main() -> ExitCode {
    crate::parse_and_run(|command: Command, connection| match command {
        Command::Dev(args) => args.run(),
        Command::Production(command) => command.run::<Command>(connection),
        Command::Bench(args) => {
            client_command::run(connection, async |context| bench::run(args, context).await)
        }
        Command::Wan(args) => args.run(connection),
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn commands_are_valid_and_have_help_text() {
        let definition = crate::Cli::<Command>::command();
        let help = crate::help::grouped(definition.clone()).render_help().to_string();
        for command in definition.get_subcommands() {
            let entry = format!("\n  {}  ", command.get_name());
            assert_eq!(
                help.matches(&entry).count(),
                1,
                "add to one group in help.rs: {entry}"
            );
            assert!(command.get_about().is_some(), "{}", command.get_name());
        }
        definition.debug_assert();
    }
}
