//! `atoll handler`: uploads, lists, tests and removes merge handlers.

use std::ffi::OsString;
use std::path::PathBuf;

use atoll_client::admin::merge_handlers::{HandlerList, HandlerSamples};
use atoll_core::model::ids::{HandlerName, Tenant};
use atoll_services::merge_handlers::{Module, Program, run_samples};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use indicatif::HumanBytes;

use crate::args::ValueSource;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::text;

/// Arguments of `handler`.
#[derive(Debug, Args)]
#[command(after_help = r#"Examples:
  atoll handler test @cart.wasm '{"tea":1}' '{"tea":2,"jam":1}'
  atoll handler add cart cart.wasm
  atoll namespace put carts --conflict-policy custom:cart"#)]
pub(crate) struct HandlerArgs {
    /// The tenant that owns the handlers; only for cluster admins
    #[arg(long, global = true)]
    tenant: Option<Tenant>,
    #[command(subcommand)]
    command: HandlerCommand,
}

#[derive(Debug, Subcommand)]
enum HandlerCommand {
    /// Upload a WebAssembly module, replacing any module with the same name
    Add {
        /// Name for the conflict policy custom:NAME
        name: HandlerName,
        /// The module, in the binary format
        file: PathBuf,
    },
    /// List the built-in and uploaded handlers
    List,
    /// Run a handler on sample values, and check that the result is deterministic
    Test {
        /// Name of a handler, or `@FILE` to run a module locally without a cluster
        handler: String,
        /// Sibling values, oldest first; `@FILE` reads a file
        #[arg(required = true, num_args = 2.., allow_negative_numbers = true)]
        values: Vec<OsString>,
    },
    /// Delete a module that no namespace uses
    #[command(alias = "remove")]
    Delete {
        /// Name of the handler
        name: HandlerName,
    },
}

/// Runs `handler`.
pub(crate) async fn run(args: HandlerArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let tenant = args.tenant.as_ref().map(Tenant::as_str);
    match args.command {
        HandlerCommand::Add { name, file } => {
            let bytes = ValueSource::File(file.into()).read()?;
            let client = context.connection.client()?;
            let module = client.add_merge_handler(tenant, name.as_str(), bytes).await?;
            context.show(
                &module,
                &format!("stored handler {name} (sha256 {})", module.sha256),
            )?;
        }
        HandlerCommand::List => {
            let client = context.connection.client()?;
            let list = client.merge_handlers(tenant).await?;
            context.show(&list, &format_list(&list))?;
        }
        HandlerCommand::Test { handler, values } => return test(tenant, &handler, values, context).await,
        HandlerCommand::Delete { name } => {
            let client = context.connection.client()?;
            client.remove_merge_handler(tenant, name.as_str()).await?;
            context.show(
                &serde_json::json!({ "removed": name }),
                &format!("removed handler {name}"),
            )?;
        }
    }
    Ok(CommandOutcome::Success)
}

fn format_list(list: &HandlerList) -> String {
    let rows = list.modules.iter().map(|module| {
        [
            module.name.clone(),
            format!("{:.16}", module.sha256),
            HumanBytes(module.size_bytes).to_string(),
            module.namespaces.join(", "),
        ]
    });
    let modules = text::columns(
        ["handler", "sha256", "size", "used by"],
        rows,
        "no uploaded handlers",
    );
    format!("{modules}\n\nbuilt in: {}", list.built_in.join(", "))
}

async fn test(
    tenant: Option<&str>,
    handler: &str,
    values: Vec<OsString>,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let values = values.into_iter().map(|value| ValueSource::parse(value).read());
    let values = values.collect::<Result<Vec<_>, _>>()?;
    let report = if let Some(file) = handler.strip_prefix('@') {
        let module = Module::compile(&ValueSource::File(file.into()).read()?)
            .map_err(|error| CliError::Input(format!("cannot use {file}: {error}")))?;
        run_samples(&Program::Module(module), &values)
    } else {
        let values_base64 = values.iter().map(|value| STANDARD.encode(value)).collect();
        let samples = HandlerSamples { values_base64 };
        let client = context.connection.client()?;
        client.test_merge_handler(tenant, handler, &samples).await?
    };
    if let Some(error) = &report.error {
        context.show_if_json(&report)?;
        note(&format!(
            "error: handler {handler} failed, because {}",
            text::escape(&error.detail)
        ));
        return Ok(CommandOutcome::Negative);
    }
    let value = STANDARD
        .decode(report.value_base64.as_deref().unwrap_or_default())
        .map_err(|error| CliError::Input(format!("the node returned an invalid value: {error}")))?;
    let [deterministic, order_independent, idempotent] =
        [report.deterministic, report.order_independent, report.idempotent]
            .map(|holds| if holds { "yes" } else { "no" });
    let summary = format!(
        "{}\ndeterministic: {deterministic}\norder-independent: {order_independent}\nidempotent: {idempotent}",
        String::from_utf8_lossy(&value)
    );
    context.show(&report, &summary)?;
    Ok(CommandOutcome::from(report.deterministic))
}
