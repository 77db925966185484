//! `atoll-testing`: development tools for Atoll's tests, failure drills and benchmark scripts. This
//! binary requires the `testing` feature and is never released.

mod damage;
mod floor;

use std::process::ExitCode;

use atoll_runtime::env::error_chain;
use clap::Parser;

/// The same allocator as the server, so that the baselines are comparable.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Development tools for Atoll's tests, failure drills and benchmarks
#[derive(Debug, Parser)]
#[command(name = "atoll-testing", version)]
enum Command {
    /// Corrupt registers in the data directory of a stopped node
    Damage(damage::DamageArgs),
    /// Measure a machine baseline for `scripts/bench/run`, and print the result as JSON
    #[command(subcommand)]
    Floor(floor::Floor),
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Damage(args) => args.run(),
        Command::Floor(floor) => floor.run(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", error_chain(&*error));
            ExitCode::FAILURE
        }
    }
}
