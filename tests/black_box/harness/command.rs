//! Runs the binary under test as a short-lived command or a background process.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::client::TIMEOUT_MS;

/// A background process, killed when dropped.
pub(crate) struct Process(pub(crate) Child);

impl Process {
    pub(crate) fn signal(&self, signal: Signal) {
        let id = Pid::from_raw(i32::try_from(self.0.id()).unwrap()).unwrap();
        kill_process(id, signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Exit code and output of a finished command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    /// Exit code, or `None` if the process was killed by a signal.
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandOutput {
    /// Asserts the exit code and returns the output.
    #[track_caller]
    pub(crate) fn expect(self, code: i32) -> Self {
        assert_eq!(
            self.code,
            Some(code),
            "stdout: {}\nstderr: {}",
            self.stdout,
            self.stderr
        );
        self
    }

    /// Asserts that standard error contains all of `words`.
    #[track_caller]
    pub(crate) fn expect_stderr(self, words: &[&str]) -> Self {
        for word in words {
            assert!(self.stderr.contains(word), "no {word:?} in: {}", self.stderr);
        }
        self
    }
}

/// Returns a command for the binary, isolated from the caller's environment. It uses the same
/// request timeout as the test client, and nodes export spans with minimal delay.
///
/// `ATOLL_TEST_BINARY` selects another binary, such as a release build.
pub(crate) fn atoll_command() -> Command {
    let binary = std::env::var_os("ATOLL_TEST_BINARY");
    let mut command = Command::new(binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_atoll").into()));
    for variable in [
        "RUST_LOG",
        "ATOLL_CA",
        "ATOLL_ENDPOINT",
        "ATOLL_S3_ENDPOINT",
        "ATOLL_CERTS",
        "ATOLL_KEY",
        "ATOLL_AUTH_KEY",
    ] {
        command.env_remove(variable);
    }
    command.envs([("NO_COLOR", "1"), ("OTEL_BSP_SCHEDULE_DELAY", "100")]);
    command.args(["--timeout-ms", TIMEOUT_MS]).stdin(Stdio::null());
    command
}

/// Runs the binary to completion.
pub(crate) fn atoll(arguments: &[&str]) -> CommandOutput {
    command_output(&atoll_command().args(arguments).output().unwrap())
}

/// Runs the binary to completion with `input` on standard input.
pub(crate) fn atoll_with_input(arguments: &[&str], input: &[u8]) -> CommandOutput {
    let mut child = atoll_command()
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut pipe = child.stdin.take().unwrap();
    let input = input.to_vec();
    // Writes from a separate thread to avoid a deadlock when both pipes are full.
    let writer = std::thread::spawn(move || {
        // A command that stops reading early reports its own error.
        let _ = pipe.write_all(&input);
    });
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap();
    command_output(&output)
}

/// Runs the binary to completion with a broken standard output pipe, as after `| head` exits.
pub(crate) fn atoll_with_closed_stdout(arguments: &[&str]) -> CommandOutput {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    command_output(&atoll_command().args(arguments).stdout(writer).output().unwrap())
}

/// Decodes the output of a finished process.
pub(crate) fn command_output(output: &std::process::Output) -> CommandOutput {
    CommandOutput {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}
