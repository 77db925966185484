//! Commands that read and write each record type. To add a type, extend `RecordCommand` and the
//! client's `RecordKind`, and implement the command in a new submodule.

mod bounded_counter;
mod collection;
mod counter;
mod delete;
mod flag;
mod get;
mod map;
mod put;
mod set;
mod sorted_set;
mod ttl;

use clap::Subcommand;

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};

/// Commands for records.
#[derive(Debug, Subcommand)]
pub(crate) enum RecordCommand {
    /// Write a register
    Put(put::PutArgs),
    /// Read one or several registers
    Get(get::GetArgs),
    /// Delete a register
    Delete(delete::DeleteArgs),
    /// Add to, read or delete a counter
    #[command(subcommand)]
    Counter(counter::CounterCommand),
    /// Change or read a counter that never drops below its floor
    #[command(subcommand)]
    BoundedCounter(bounded_counter::BoundedCommand),
    /// Change or read a set
    #[command(subcommand)]
    Set(set::SetCommand),
    /// Change or read a map, whose fields hold JSON
    #[command(subcommand)]
    Map(map::MapCommand),
    /// Change or read a sorted set, whose members are ordered by score
    #[command(subcommand)]
    SortedSet(sorted_set::SortedSetCommand),
    /// Enable, disable or read a flag
    #[command(subcommand)]
    Flag(flag::FlagCommand),
    /// Set the TTL of a record, member or field without changing its value
    Expire(ttl::ExpireArgs),
    /// Remove the TTL of a record, member or field
    Persist(ttl::TargetArgs),
}

impl RecordCommand {
    pub(crate) async fn run(self, context: &mut Context) -> Result<CommandOutcome, CliError> {
        match self {
            Self::Put(args) => put::run(args, context).await,
            Self::Get(args) => get::run(args, context).await,
            Self::Delete(args) => delete::run(args, context).await,
            Self::Counter(command) => counter::run(command, context).await,
            Self::BoundedCounter(command) => bounded_counter::run(command, context).await,
            Self::Set(command) => set::run(command, context).await,
            Self::Map(command) => map::run(command, context).await,
            Self::SortedSet(command) => sorted_set::run(command, context).await,
            Self::Expire(args) => ttl::run(args.target, Some(args.ttl_seconds), context).await,
            Self::Persist(target) => ttl::run(target, None, context).await,
            Self::Flag(command) => flag::run(command, context).await,
        }
    }
}
