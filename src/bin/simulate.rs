//! `simulate`: runs the deterministic cluster simulations in `simulations/`.

use std::process::ExitCode;

/// The same allocator as the server, because node tasks allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    atoll_simulation::main()
}
