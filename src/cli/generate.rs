//! `atoll completions` and `atoll man-pages`: generate files from the command-line definition.

use std::path::Path;

use clap_complete::Shell;

use crate::error::CliError;
use crate::output::Output;

pub(super) fn print_completions(definition: clap::Command, shell: Shell) -> Result<(), CliError> {
    let mut output = Output::stdout();
    output.bytes(&completions(definition, shell))?;
    output.flush()
}

/// Returns the completion script in a buffer, because the generators panic on a closed pipe.
fn completions(definition: clap::Command, shell: Shell) -> Vec<u8> {
    // The `help` subcommands would repeat the command tree at every level.
    let mut definition = definition.disable_help_subcommand(true);
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut definition, "atoll", &mut script);
    script
}

/// Writes `atoll.1` and one page per subcommand.
pub(super) fn write_man_pages(definition: clap::Command, dir: &Path) -> Result<(), CliError> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(definition, dir))
        .map_err(|error| CliError::file("write man pages to", dir, error))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, ValueEnum as _};

    use super::*;
    use crate::{Cli, Command};

    #[test]
    fn completions_include_subcommand_options() {
        for shell in Shell::value_variants() {
            let script = String::from_utf8(completions(Cli::<Command>::command(), *shell)).unwrap();
            assert!(script.contains("new-incarnation"), "{shell}");
        }
    }

    #[test]
    fn nested_commands_have_man_pages() {
        let dir = tempfile::tempdir().unwrap();
        write_man_pages(Cli::<Command>::command(), &dir.path().join("man1")).unwrap();
        assert!(dir.path().join("man1/atoll-certs-init.1").exists());
    }
}
