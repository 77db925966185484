//! The command-line interface. Turns arguments into requests, and responses into text and exit
//! codes.
//!
//! This is the highest crate, and the `atoll` binary only calls its `main`. It contains no storage
//! or replication logic: it reaches running nodes through `atoll-client`, and starts nodes through
//! `atoll-node`.
//!
//! # Design
//!
//! `Command` has two kinds of commands. A `ClientCommand` connects to running nodes.
//! `client_command::run` gives it a `Context` with the connection options and the output, and
//! converts its result to an exit code. The other commands run a server or work on local files.
//! `node::run` sets up the runtime, signals and logging for each server.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `commands` | One module for each command, grouped by purpose |
//! | `node` | `atoll serve` and `atoll verify` |
//! | `dns`, `dns_server` | `atoll dns` and its name server (decision 0084) |
//! | `devtools` | `atoll dev`, `bench` and `wan`, behind a feature (decision 0061) |
//! | `help`, `generate` | Grouped help, shell completions and man pages |
//! | `connection`, `endpoints`, `client` | Addresses, credentials, and the HTTP and S3 clients |
//! | `survey`, `pages`, `retry`, `progress` | Querying all regions, paging, retrying and waiting |
//! | `args`, `units`, `lines`, `encoding`, `limits` | Shared arguments, input parsing and limits |
//! | `output`, `text`, `error` | Output, formatting and exit codes |
//!
//! # Invariants
//!
//! - The exit code is 0 for success, 1 for a failure or a negative result, and 2 for a usage error.
//! - Results go to stdout. Notes, progress and errors go to stderr.
//! - Text from a node is untrusted, and is escaped unless the user requests raw output.
//! - A saved login is sent only to the nodes for which it was saved.
//! - A node may run another version, so commands must handle the `Unrecognized` variants of the
//!   admin enums (decision 0130).
//!
//! # Making changes
//!
//! - **Command:** add a module with the arguments and a `run` function to a group in `commands`,
//!   and a variant to `ClientCommand` and its `run` in `lib.rs`. The request belongs in
//!   `atoll_client::admin`. Print with `Context::show`, which handles `--json`.
//!   `commands/cluster/upgrade.rs` is a short example. List a top-level command in `help.rs`, and
//!   follow the conventions of decision 0146.
//! - **Admin job:** start the job, then follow it with `progress::Poller` unless `--no-wait` is
//!   given, as `commands/data/erase.rs` does.
//! - **Namespace or bucket setting:** extend `NamespacePutArgs` in `commands/data/namespace.rs`, or
//!   `BucketCommand` in `commands/s3/bucket.rs`.
//! - **Record operation:** extend the type's file in `commands/data/records`. A new record type
//!   also needs support in `commands/data/export.rs` and `commands/data/load/line.rs`.
//!
//! The doc comments of commands and arguments are their help text. After changing them, run
//! `scripts/ci/docs --generate` to update `docs/reference/cli.md`.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

mod args;
mod client;
mod client_command;
mod commands;
mod connection;
#[cfg(feature = "devtools")]
pub mod devtools;
mod dns;
mod dns_server;
mod encoding;
mod endpoints;
mod error;
mod generate;
mod help;
#[doc(hidden)]
pub mod internals;
mod limits;
mod lines;
mod node;
mod output;
mod pages;
mod progress;
mod retry;
mod survey;
mod text;
mod units;

#[cfg(test)]
mod fake_node;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use crate::client_command::Context;
use crate::commands::cluster::{config, invite, link, nodes, placement, region, upgrade};
use crate::commands::data::records::RecordCommand;
use crate::commands::data::{
    batch, conflicts, consumer, erase, export, handler, keys, load, namespace, sink, watch,
};
use crate::commands::monitoring::{digest, health, status, worker};
use crate::commands::protection::{backup, scrub, storage};
use crate::commands::s3::{bucket, import, object};
use crate::commands::security::{audit, certs, encryption, key, kms, login};
use crate::connection::ConnectionArgs;
use crate::error::{CliError, CommandOutcome, USAGE_EXIT_CODE};

/// Atoll: an active-active, multi-region store
///
/// Every region accepts every write, all regions converge to the same state, and `atoll digest`
/// proves it.
#[derive(Debug, Parser)]
#[command(name = "atoll", version, max_term_width = help::WIDTH_MAX, after_help = EXAMPLES)]
pub(crate) struct Cli<C: Subcommand> {
    #[command(flatten)]
    connection: ConnectionArgs,

    #[command(subcommand)]
    command: C,
}

const EXAMPLES: &str = "Examples:
  atoll put packages vim 9.1                                 write to the default node
  atoll get packages vim --endpoint http://127.0.0.1:8103    read in another region
  atoll counter add visits home 1                            increment a replicated counter
  atoll object put --recursive holiday photos/2026           upload a directory to a bucket
  atoll status --watch                                       monitor regions, links and lag
  atoll digest                                               check that all regions have converged
  dpkg-query -W -f='${Package}\\t${Version}\\n' | atoll load - --namespace packages

Exit codes: 0 success; 1 failure, not found or not equal; 2 usage error.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node; creates a cluster if the directory is empty
    Serve(Box<node::ServeArgs>),
    /// Route clients to the nearest healthy region: run a name server, show its state, drain regions
    #[command(subcommand)]
    Dns(dns::DnsCommand),
    /// Create the certificates for a cluster
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    /// List objects whose data is missing everywhere, or check the data directory of a stopped node
    Verify(node::VerifyArgs),
    // Clients of running nodes.
    #[command(flatten)]
    Client(ClientCommand),
    /// Print a shell completion script
    #[command(after_help = "Example:\n  source <(atoll completions bash)")]
    Completions {
        /// The shell that loads the script
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write a man page for every command
    ManPages {
        /// Output directory; created if missing
        dir: PathBuf,
    },
}

/// Commands that connect to running nodes.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    #[command(flatten)]
    Record(RecordCommand),
    /// Apply several writes to keys in one group atomically
    Batch(batch::BatchArgs),
    /// List the keys of a namespace in byte order
    #[command(alias = "keys")]
    List(keys::KeysArgs),
    /// Configure, list or delete namespaces
    #[command(subcommand)]
    Namespace(namespace::NamespaceCommand),
    /// Add, list, test and delete merge handlers for custom conflict policies
    Handler(handler::HandlerArgs),
    /// Create, list, disable and delete the keys for S3 server-side encryption (SSE-KMS)
    Kms(kms::KmsArgs),
    /// Upload, download, list, copy and delete objects or whole directories
    Object(object::ObjectArgs),
    /// Create, list, configure and delete buckets
    Bucket(bucket::BucketArgs),
    /// Migrate buckets and users from MinIO or another S3 store
    #[command(subcommand)]
    Import(import::ImportCommand),
    /// Load records from a file or a pipe
    Load(load::LoadArgs),
    /// Print the records of a namespace as JSON Lines that `load` reads
    Export(export::ExportArgs),
    /// Permanently remove a key, a prefix or a tenant from the files of all nodes
    #[command(subcommand)]
    Erase(erase::EraseCommand),
    /// Print the changes to a namespace or bucket as they happen
    Watch(watch::WatchArgs),
    /// Create, list, verify, prune and restore backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// List event sinks, and replay the events that they rejected
    #[command(subcommand)]
    Sink(sink::SinkCommand),
    /// List and delete the consumers for which logs are retained
    #[command(subcommand)]
    Consumer(consumer::ConsumerCommand),
    /// Show regions, nodes, links, lag and backlog
    Status(status::StatusArgs),
    /// Check the health of the local node; prints one line and sets the exit code
    Health(health::HealthArgs),
    /// Show the state, progress and errors of background workers
    #[command(subcommand)]
    Worker(worker::WorkerCommand),
    /// Check whether all regions hold the same data
    Digest(digest::DigestArgs),
    /// Check stored rows for silent corruption
    Scrub(scrub::ScrubArgs),
    /// Repair rows that differ between regions, using one region as the source of truth
    Repair(scrub::RepairArgs),
    /// Show the versions that lost a conflict, with their values
    Conflicts(conflicts::ConflictsArgs),
    /// Pause, resume or cap the link to another region
    #[command(subcommand)]
    Link(link::LinkCommand),
    /// Show or change the regions of the cluster
    #[command(subcommand)]
    Region(region::RegionCommand),
    /// Create a token with which a new node or region joins the cluster
    Invite(invite::InviteArgs),
    /// Show the progress of a rolling upgrade, or finalize it
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Confine namespaces and buckets to a set of regions
    #[command(subcommand)]
    Placement(placement::PlacementCommand),
    /// Show, add, drain or remove nodes of the region, or recover from their loss
    #[command(subcommand)]
    Node(nodes::NodeCommand),
    /// Create, manage and revoke access keys
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Show and recover the tiers, packs and disks that store object data
    #[command(subcommand)]
    Storage(storage::StorageCommand),
    /// Show the state of encryption at rest, and rotate root keys
    #[command(subcommand)]
    Encryption(encryption::EncryptionCommand),
    /// Show or verify a node's audit log
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Log in with an access key or single sign-on
    Login(login::LoginArgs),
    /// Remove the saved login and revoke its session
    Logout,
    /// Show a node's configuration, or reload regions.toml
    #[command(subcommand)]
    Config(config::ConfigCommand),
}

impl ClientCommand {
    async fn run(self, context: &mut Context) -> Result<CommandOutcome, CliError> {
        if matches!(
            self,
            Self::Record(_)
                | Self::Batch(_)
                | Self::List(_)
                | Self::Object(_)
                | Self::Load(_)
                | Self::Export(_)
                | Self::Watch(_)
                | Self::Placement(_)
        ) {
            placement::reject_option(context.connection.options.placement)?;
        }
        match self {
            Self::Record(command) => command.run(context).await,
            Self::Batch(args) => batch::run(args, context).await,
            Self::List(args) => keys::run(args, context).await,
            Self::Namespace(command) => namespace::run(command, context).await,
            Self::Handler(args) => handler::run(args, context).await,
            Self::Kms(args) => kms::run(args, context).await,
            Self::Object(args) => object::run(args, context).await,
            Self::Bucket(args) => bucket::run(args, context).await,
            Self::Import(command) => Box::pin(import::run(command, context)).await,
            Self::Load(args) => load::run(args, context).await,
            Self::Export(args) => export::run(args, context).await,
            Self::Erase(command) => erase::run(command, context).await,
            Self::Watch(args) => watch::run(args, context).await,
            Self::Backup(command) => backup::run(command, context).await,
            Self::Sink(command) => sink::run(command, context).await,
            Self::Consumer(command) => consumer::run(command, context).await,
            Self::Status(args) => status::run(args, context).await,
            Self::Health(args) => health::run(args, context).await,
            Self::Worker(command) => worker::run(command, context).await,
            Self::Digest(args) => digest::run(args, context).await,
            Self::Scrub(args) => scrub::run(args, context).await,
            Self::Repair(args) => scrub::repair(args, context).await,
            Self::Conflicts(args) => conflicts::run(args, context).await,
            Self::Link(command) => link::run(command, context).await,
            Self::Region(command) => region::run(command, context).await,
            Self::Invite(args) => invite::run(args, context).await,
            Self::Upgrade(command) => upgrade::run(command, context).await,
            Self::Placement(command) => placement::run(command, context).await,
            Self::Node(command) => nodes::run(command, context).await,
            Self::Key(command) => key::run(command, context).await,
            Self::Storage(command) => storage::run(command, context).await,
            Self::Encryption(command) => encryption::run(command, context).await,
            Self::Audit(command) => audit::run(command, context).await,
            Self::Login(args) => login::run(args, context).await,
            Self::Logout => login::log_out(context).await,
            Self::Config(command) => config::run(command, context).await,
        }
    }
}

/// Entry point of a binary without the `devtools` feature. Runs a command and returns its exit code.
pub fn main() -> ExitCode {
    parse_and_run(Command::run::<Command>)
}

/// Parses the process arguments as a command of type `C` and passes the command to `run`.
pub(crate) fn parse_and_run<C: Subcommand>(run: impl FnOnce(C, ConnectionArgs) -> ExitCode) -> ExitCode {
    let arguments = units::translate_millisecond_flags(std::env::args_os());
    match Cli::<C>::try_parse_from(&arguments) {
        Ok(cli) => run(cli.command, cli.connection),
        Err(error) => {
            // Parsing again keeps the cost of rendering the groups out of successful commands.
            let grouped = help::grouped(Cli::<C>::command()).try_get_matches_from(&arguments);
            let error = grouped.err().unwrap_or(error);
            // Print the help text or usage error. A closed stdout (`--help | head`) is not a
            // failure.
            let printed = error.print();
            if error.use_stderr() {
                return ExitCode::from(USAGE_EXIT_CODE);
            }
            match printed {
                Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
                _ => ExitCode::SUCCESS,
            }
        }
    }
}

impl Command {
    /// Runs the command. `C` is the binary's full command set, for completions and man pages.
    pub(crate) fn run<C: Subcommand>(self, connection: ConnectionArgs) -> ExitCode {
        match self {
            Self::Serve(args) => args.run(),
            Self::Dns(command) => command.run(connection),
            Self::Certs(command) => match command.run() {
                Ok(text) => output::print_line(text.trim_end())
                    .map_or_else(|error| error.report(), |()| ExitCode::SUCCESS),
                Err(error) => node::fail(&error),
            },
            Self::Verify(args) => args.run(connection),
            Self::Completions { shell } => generate::print_completions(Cli::<C>::command(), shell)
                .map_or_else(|error| error.report(), |()| ExitCode::SUCCESS),
            Self::ManPages { dir } => generate::write_man_pages(Cli::<C>::command(), &dir)
                .map_or_else(|error| error.report(), |()| ExitCode::SUCCESS),
            Self::Client(command) => {
                client_command::run(connection, async |context| Box::pin(command.run(context)).await)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Cli = super::Cli<Command>;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn connection_options_may_follow_subcommand() {
        let cli = Cli::try_parse_from([
            "atoll",
            "get",
            "packages",
            "vim",
            "--endpoint",
            "127.0.0.1:1,127.0.0.1:2",
            "--json",
        ])
        .unwrap();
        assert_eq!(cli.connection.endpoints.len(), 2);
        assert!(cli.connection.json);
    }

    #[test]
    fn negative_numbers_parse_as_positional_arguments() {
        for arguments in [
            ["atoll", "put", "shop", "-1", "-2.5"].as_slice(),
            &["atoll", "set", "add", "shop", "s", "-1", "-2"],
            &["atoll", "map", "set", "shop", "m", "-1", "-2"],
            &["atoll", "map", "increment", "shop", "m", "-1", "-2.5"],
            &["atoll", "sorted-set", "set", "shop", "z", "-1", "-2.5"],
            &["atoll", "counter", "add", "shop", "n", "-12"],
        ] {
            assert!(Cli::try_parse_from(arguments).is_ok(), "{arguments:?}");
        }
    }

    #[test]
    fn every_command_has_help_text() {
        for command in Cli::command().get_subcommands() {
            assert!(command.get_about().is_some(), "{}", command.get_name());
        }
    }
}
