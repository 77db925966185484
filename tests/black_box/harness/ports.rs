//! Allocates ports that are unique on this machine, so that test suites can run in parallel.

use std::net::{TcpListener, UdpSocket};
use std::sync::Mutex;

/// Ports reserved by this process.
static PORTS: Mutex<Ports> = Mutex::new(Ports {
    claims: Vec::new(),
    remaining: 0..0,
});

/// Lowest port to allocate. All ports are below the ephemeral range, so a client cannot take the
/// port of a restarting node.
const PORTS_FIRST: u16 = 11_000;

/// Number of ports that a suite reserves at a time. Reservation keeps other suites from taking a
/// port that is unbound because its node has not started yet or is restarting.
const PORTS_PER_BLOCK: u16 = 300;

/// Number of blocks, which extend up to port 32,000.
const PORT_BLOCKS: u16 = 70;

/// Ports that this process has reserved but not yet allocated. A port is never reused, even after
/// its cluster is dropped.
struct Ports {
    /// Sockets that reserve each block by binding its first port for the lifetime of the process.
    claims: Vec<UdpSocket>,
    remaining: std::ops::Range<u16>,
}

impl Ports {
    fn claim(&mut self) {
        // Parallel suites start searching at different blocks.
        let start = std::process::id().wrapping_mul(2_654_435_761);
        let free = (0..u32::from(PORT_BLOCKS)).find_map(|step| {
            let block = u16::try_from(start.wrapping_add(step) % u32::from(PORT_BLOCKS)).unwrap();
            let first = PORTS_FIRST + block * PORTS_PER_BLOCK;
            let claim = UdpSocket::bind(("127.0.0.1", first)).ok()?;
            Some((claim, first + 1..first + PORTS_PER_BLOCK))
        });
        let (claim, ports) = free.expect("an unreserved port block is available");
        self.claims.push(claim);
        self.remaining = ports;
    }
}

/// Returns a port that is free for both TCP and UDP.
pub(crate) fn free_port() -> u16 {
    // An unrelated process may be using a port in the reserved block.
    let is_free = |port: &u16| {
        TcpListener::bind(("127.0.0.1", *port)).is_ok() && UdpSocket::bind(("127.0.0.1", *port)).is_ok()
    };
    let mut ports = PORTS.lock().unwrap();
    loop {
        if let Some(port) = ports.remaining.find(is_free) {
            return port;
        }
        ports.claim();
    }
}
