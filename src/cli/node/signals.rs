//! Signal handling for servers.
//!
//! SIGINT and SIGTERM start a graceful shutdown, and a second signal exits immediately. SIGHUP
//! makes `serve` reload its files. It stops `dev` and `wan` only if they run in a terminal.

use std::io::{self, IsTerminal as _};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::note;

/// The exit code that shells report for a process that SIGINT has ended.
const INTERRUPTED_EXIT_CODE: i32 = 130;

/// A signal received by a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerSignal {
    /// SIGINT: an interactive shutdown request.
    Interrupt,
    /// SIGTERM: a shutdown request from a process supervisor.
    Terminate,
    /// SIGHUP: a reload request, or the terminal was closed.
    HangUp,
}

/// Listeners for the signals that a server handles.
pub(crate) struct ProcessSignals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
    /// Whether stdout or stderr was a terminal at startup. False under `nohup` or a process
    /// supervisor, which redirect the output.
    has_terminal: bool,
}

impl ProcessSignals {
    pub(crate) fn new() -> Result<Self, std::io::Error> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
            has_terminal: io::stdout().is_terminal() || io::stderr().is_terminal(),
        })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> ServerSignal {
        tokio::select! {
            _ = self.interrupt.recv() => ServerSignal::Interrupt,
            _ = self.terminate.recv() => ServerSignal::Terminate,
            _ = self.hang_up.recv() => ServerSignal::HangUp,
        }
    }

    /// Waits for SIGINT or SIGTERM. A SIGHUP stays pending for the next call to [`Self::next`].
    pub(crate) async fn wait_for_shutdown(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Waits for SIGINT or SIGTERM, or for the terminal to close.
    #[cfg_attr(
        not(feature = "devtools"),
        allow(dead_code, reason = "only `devtools` calls this")
    )]
    pub(crate) async fn wait_for_foreground_shutdown(&mut self) {
        while self.next().await == ServerSignal::HangUp && !self.has_terminal {}
    }

    /// Runs `stopping` to completion. Exits the process immediately on another SIGINT or SIGTERM.
    pub(crate) async fn finish_or_exit(&mut self, stopping: impl Future<Output = ()>) {
        tokio::select! {
            () = stopping => {}
            () = self.wait_for_shutdown() => {
                note("exiting immediately; acknowledged writes are safe");
                // `std::process::exit` would run RocksDB's static destructors while other threads
                // still use the database, which aborts the process.
                signal_hook::low_level::exit(INTERRUPTED_EXIT_CODE);
            }
        }
    }
}
