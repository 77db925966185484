//! Buffered command output on stdout: raw bytes, lines or JSON.
//!
//! A closed pipe (`| head`) produces [`CliError::OutputClosed`] instead of a panic. Notes, progress
//! and errors go to stderr and bypass this module.
//!
//! Control characters are escaped unless raw output is requested, so that untrusted data cannot
//! inject terminal escape sequences.

use std::fs::OpenOptions;
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use serde::Serialize;

use crate::error::CliError;
use crate::text;

/// Buffered standard output of a command. Call [`Output::flush`] at the end, because write errors
/// are ignored when the buffer is dropped.
pub(crate) struct Output {
    writer: BufWriter<Box<dyn Write>>,
    terminal: bool,
}

impl Output {
    pub(crate) fn stdout() -> Self {
        Self::new(Box::new(io::stdout()), io::stdout().is_terminal())
    }

    fn new(writer: Box<dyn Write>, terminal: bool) -> Self {
        Self {
            writer: BufWriter::new(writer),
            terminal,
        }
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.terminal
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.writer.write_all(bytes).map_err(write_error)
    }

    /// Writes a line without escaping.
    pub(crate) fn raw_line(&mut self, line: &str) -> Result<(), CliError> {
        self.bytes(line.as_bytes())?;
        self.bytes(b"\n")
    }

    pub(crate) fn line(&mut self, line: &str) -> Result<(), CliError> {
        self.raw_line(&text::escape_lines(line))
    }

    /// Writes a value as JSON on one line.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<(), CliError> {
        let json = serde_json::to_string(value).expect("output types are plain data with string keys");
        self.raw_line(&text::json_line(&json))
    }

    /// Writes a register value to stdout. Files and pipes receive the exact bytes. On a terminal,
    /// control characters are escaped and binary data is replaced with a notice.
    pub(crate) fn value(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        if !self.terminal {
            return self.bytes(bytes);
        }
        match std::str::from_utf8(bytes) {
            Ok(text) => self.line(text.strip_suffix('\n').unwrap_or(text)),
            Err(_) => self.line(&format!(
                "({} bytes that are not text: write them to a file or a pipe)",
                bytes.len()
            )),
        }
    }

    pub(crate) fn flush(&mut self) -> Result<(), CliError> {
        self.writer.flush().map_err(write_error)
    }
}

/// Prints a line to stdout, for commands that do not connect to a node.
pub(crate) fn print_line(text: &str) -> Result<(), CliError> {
    let mut output = Output::stdout();
    output.line(text)?;
    output.flush()
}

/// Returns the options for creating a temporary file that will replace `path`. The new file grants
/// other users no more permissions than the existing file does.
pub(crate) fn replacement_options(path: &Path) -> OpenOptions {
    let mode = path
        .metadata()
        .map_or(0o666, |existing| existing.mode() & 0o777 | 0o600);
    let mut options = OpenOptions::new();
    options.write(true).mode(mode);
    options
}

/// Ignores a closed pipe, which would end the command with status 0, even if a job has failed.
pub(crate) fn ignore_closed_output(printed: Result<(), CliError>) -> Result<(), CliError> {
    match printed {
        Err(CliError::OutputClosed) => Ok(()),
        printed => printed,
    }
}

fn write_error(source: io::Error) -> CliError {
    match source.kind() {
        io::ErrorKind::BrokenPipe => CliError::OutputClosed,
        _ => CliError::io("write the output", source),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Screen(Arc<Mutex<Vec<u8>>>);

    impl Write for Screen {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn values_are_escaped_only_on_terminals() {
        for (value, terminal, expected) in [
            (b"a\x1b[2J\r\n".as_slice(), false, b"a\x1b[2J\r\n".as_slice()),
            (b"a\x1b[2J\tb\n", true, b"a\\u{1b}[2J\tb\n"),
            (b"a", true, b"a\n"),
            (b"\xff", false, b"\xff"),
            (
                b"\xff",
                true,
                b"(1 bytes that are not text: write them to a file or a pipe)\n",
            ),
        ] {
            let screen = Screen::default();
            let mut output = Output::new(Box::new(screen.clone()), terminal);
            output.value(value).unwrap();
            output.flush().unwrap();
            assert_eq!(*screen.0.lock().unwrap(), expected);
        }
    }
}
