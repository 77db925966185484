//! Tests that a region joins with a token. `scripts/ci/test-integrations join` covers failures.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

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

/// Repeats a command until its output passes `is_done`.
fn run_until(machine: &Machine, arguments: &[&str], is_done: impl Fn(&CommandOutput) -> bool) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let output = machine.run(arguments);
        if is_done(&output) {
            return;
        }
        assert!(Instant::now() < deadline, "{arguments:?}: {output:?}");
        std::thread::sleep(Duration::from_millis(500));
    }
}

#[test]
#[ignore = "slow: scripts/test --full ignored"]
fn a_replaced_machine_is_rejected_and_stops_accepting_writes() {
    let [first, second, old, new] = [(); 4].map(|()| Machine(TempDir::new().unwrap()));
    let join = |machine: &Machine, options: &[&str]| {
        let token = first.run(&[&["invite"], options].concat()).expect(0).stdout;
        let process = machine.start(&["serve", "--join", &token]);
        run_until(&first, &["invite", "list"], |list| {
            !list.stdout.contains("joining")
        });
        process
    };
    let _first = first.start(&["serve", "--partitions", "2"]);
    let _second = join(&second, &["--region", "eu"]);
    drop(join(&old, &["--region", "ap"]));
    let _new = join(&new, &["--node", "ap-1"]);

    let _old = old.start(&["serve"]);
    run_until(&old, &["put", "shop", "old", "v"], |put| {
        put.stderr.contains("was revoked")
    });
    new.run(&["put", "shop", "new", "v"]).expect(0);
    run_until(&first, &["get", "shop", "new"], |get| get.code == Some(0));
}

#[test]
#[ignore = "slow: scripts/test --full ignored"]
fn only_a_changed_secret_option_replaces_a_rotated_secret() {
    let machine = Machine(TempDir::new().unwrap());
    let start = |secret| {
        machine.start(&[
            "serve",
            "--partitions",
            "2",
            "--access-key",
            "admin",
            "--secret-key",
            secret,
        ])
    };
    let accepts = |secret: &str| {
        let mut command = machine.command(&["key", "list"]);
        let output = command.env("ATOLL_KEY", format!("admin.{secret}")).output();
        output.unwrap().status.success()
    };
    let node = start("first-secret");
    assert!(accepts("first-secret"));
    machine
        .run(&["key", "rotate", "admin", "--overlap", "0s"])
        .expect(0);
    drop(node);
    let node = start("first-secret");
    assert!(!accepts("first-secret"));
    drop(node);
    let _node = start("second-secret");
    assert!(accepts("second-secret"));
}
