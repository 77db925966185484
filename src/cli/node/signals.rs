//! Signal handling for servers.
//!
//! SIGINT and SIGTERM start a graceful shutdown, and a second signal exits immediately. SIGHUP
//! makes `serve` reload its files. It stops `dev` and `wan` only if they run in a terminal.

use std::io::{self, IsTerminal as _};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cli::error::note;

/// What is asked of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Asked {
    /// A person at a terminal wants it to end, and waits for it.
    Interrupt,
    /// A supervisor wants it to end, as in production.
    Terminate,
    /// Its files have changed, or its terminal is gone.
    HangUp,
}

/// The signals that a server follows.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
    /// Whether output went to a terminal at startup. `nohup` and supervisors redirect it.
    has_terminal: bool,
}

impl Signals {
    pub(crate) fn new() -> Result<Self, std::io::Error> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
            has_terminal: io::stdout().is_terminal() || io::stderr().is_terminal(),
        })
    }

    /// Waits for one of them.
    pub(crate) async fn next(&mut self) -> Asked {
        tokio::select! {
            _ = self.interrupt.recv() => Asked::Interrupt,
            _ = self.terminate.recv() => Asked::Terminate,
            _ = self.hang_up.recv() => Asked::HangUp,
        }
    }

    /// Waits for SIGINT or SIGTERM. A SIGHUP stays pending for the next call to [`Self::next`].
    pub(crate) async fn end(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Waits for SIGINT or SIGTERM, or for the terminal to close.
    pub(crate) async fn end_of_foreground(&mut self) {
        while self.next().await == Asked::HangUp && !self.has_terminal {}
    }

    /// Runs `stopping` to its end, unless another signal asks for that: then the process ends at once.
    pub(crate) async fn or_at_once(&mut self, stopping: impl Future<Output = ()>) {
        tokio::select! {
            () = stopping => {}
            () = self.end() => {
                note("exiting immediately; acknowledged writes are safe");
                std::process::exit(130);
            }
        }
    }
}
