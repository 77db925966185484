//! Dispatches the CLI commands that connect to running nodes. Provides their async runtime, output
//! handling and error reporting.

use std::process::ExitCode;

use clap::Subcommand;
use serde::Serialize;

use crate::cli::connection::ConnectionArgs;
use crate::cli::error::{CliError, Outcome};
use crate::cli::output::Output;
use crate::cli::records::RecordCommand;
use crate::cli::{
    audit, batch, bucket, config, conflicts, digest, health, key, keys, link, load, login, namespace, nodes,
    object, scrub, status,
};

/// Commands that connect to running nodes.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    #[command(flatten)]
    Record(RecordCommand),
    /// Apply several writes to keys in one group atomically
    Batch(batch::BatchArgs),
    /// List keys in byte order
    Keys(keys::KeysArgs),
    /// Configure or list namespaces
    #[command(subcommand)]
    Namespace(namespace::NamespaceCommand),
    /// Transfer and manage objects or whole directories over S3: put, get, list, stat, rm, cp
    Object(object::ObjectArgs),
    /// Create, list and delete buckets, and configure versioning
    Bucket(bucket::BucketArgs),
    /// Load records from a file or a pipe into registers
    Load(load::LoadArgs),
    /// Show regions, nodes, links, lag and backlog
    Status(status::StatusArgs),
    /// Check the health of the local node; prints one line and sets the exit code
    Health(health::HealthArgs),
    /// Check whether all regions hold the same data
    Digest(digest::DigestArgs),
    /// Check stored rows for silent corruption
    Scrub(scrub::ScrubArgs),
    /// Repair rows that differ between regions, using one region as the source of truth
    Repair(scrub::RepairArgs),
    /// Show the versions that lost a conflict, with their values
    Conflicts(conflicts::ConflictsArgs),
    /// Pause or resume the link to another region
    #[command(subcommand)]
    Link(link::LinkCommand),
    /// Show, add, drain or remove nodes of the region
    #[command(subcommand)]
    Node(nodes::NodeCommand),
    /// Create, manage and revoke access keys
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Show or verify a node's audit log
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Save an access key for later commands
    Login(login::LoginArgs),
    /// Show a node's configuration, or reload regions.toml
    #[command(subcommand)]
    Config(config::ConfigCommand),
}

/// Connection settings and output shared by client commands.
pub(crate) struct Context {
    pub(crate) connection: ConnectionArgs,
    pub(crate) output: Output,
}

impl Context {
    /// Prints `json` if `--json` is set, and `text` otherwise.
    pub(crate) fn show(&mut self, json: &impl Serialize, text: &str) -> Result<(), CliError> {
        if self.connection.json {
            self.output.json(json)
        } else {
            self.output.line(text)
        }
    }
}

/// Runs a command and returns its exit code.
pub(crate) fn run(
    connection: ConnectionArgs,
    command: impl AsyncFnOnce(&mut Context) -> Result<Outcome, CliError>,
) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(source) => {
            return CliError::Io {
                action: "start the runtime".to_owned(),
                source,
            }
            .report();
        }
    };
    let mut context = Context {
        connection,
        output: Output::stdout(),
    };
    let result = runtime.block_on(async {
        let outcome = command(&mut context).await;
        // Flush even after an error, so that partial output is not lost.
        let flushed = context.output.flush();
        let outcome = outcome?;
        flushed.map(|()| outcome)
    });
    // A pending stdin read must not block the exit.
    runtime.shutdown_background();
    match result {
        Ok(outcome) => outcome.exit_code(),
        Err(error) => error.report(),
    }
}

impl ClientCommand {
    pub(super) async fn run(self, context: &mut Context) -> Result<Outcome, CliError> {
        match self {
            Self::Record(command) => command.run(context).await,
            Self::Batch(args) => batch::run(args, context).await,
            Self::Keys(args) => keys::run(args, context).await,
            Self::Namespace(command) => namespace::run(command, context).await,
            Self::Object(args) => object::run(args, context).await,
            Self::Bucket(args) => bucket::run(args, context).await,
            Self::Load(args) => load::run(args, context).await,
            Self::Status(args) => status::run(args, context).await,
            Self::Health(args) => health::run(args, context).await,
            Self::Digest(args) => digest::run(args, context).await,
            Self::Scrub(args) => scrub::run(args, context).await,
            Self::Repair(args) => scrub::repair(args, context).await,
            Self::Conflicts(args) => conflicts::run(args, context).await,
            Self::Link(command) => link::run(command, context).await,
            Self::Node(command) => nodes::run(command, context).await,
            Self::Key(command) => key::run(command, context).await,
            Self::Audit(command) => audit::run(command, context).await,
            Self::Login(args) => login::run(args, context).await,
            Self::Config(command) => config::run(command, context).await,
        }
    }
}
