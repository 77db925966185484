//! Tests that a region joins with a token. `scripts/ci/test-integrations join` covers failures.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::harness::{CommandOutput, DEADLINE, Process, atoll_command, command_output, free_port};

/// A user's home directory, in which one node runs.
struct Machine(TempDir);

impl Machine {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = atoll_command();
        let home = self.0.path();
        command
            .env_clear()
            .env("HOME", home)
            .env("ATOLL_DIR", home.join("node"))
            .args(arguments);
        if arguments[0] == "serve" {
            for option in ["--http", "--s3", "--quic"] {
                command.arg(format!("{option}=127.0.0.1:{}", free_port()));
            }
        }
        command
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        command_output(&self.command(arguments).output().unwrap())
    }

    /// Starts a node and waits for its banner.
    fn start(&self, arguments: &[&str]) -> Process {
        let mut command = self.command(arguments);
        let mut process = Process(
            command
                .env("RUST_LOG", "error")
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        let stdout = BufReader::new(process.0.stdout.take().unwrap());
        let (sender, banner) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(stdout.lines().next().is_some()));
        assert_eq!(banner.recv_timeout(DEADLINE), Ok(true), "the node did not start");
        process
    }
}

#[test]
fn a_token_admits_one_node_which_receives_the_data_and_the_settings() {
    let [first, second, third] = [(); 3].map(|()| Machine(TempDir::new().unwrap()));
    let _first = first.start(&["serve", "--partitions", "2"]);
    first.run(&["put", "shop", "key", "before"]).expect(0);
    let token = first.run(&["invite", "--region", "eu"]).expect(0).stdout;
    let _second = second.start(&["serve", "--join", &token]);
    assert_eq!(
        second.run(&["get", "shop", "key"]).expect(0).stdout.trim(),
        "before"
    );

    third
        .run(&["serve", "--join", &token])
        .expect_stderr(&["already used by node eu-1"]);
    assert_eq!(third.0.path().join("node").read_dir().unwrap().count(), 0);

    second
        .run(&["config", "set", "objects.domain=s3.example.com"])
        .expect(0);
    assert!(
        first
            .run(&["config", "show"])
            .expect(0)
            .stdout
            .contains("s3.example.com")
    );
}
