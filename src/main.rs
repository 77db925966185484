//! The `atoll` binary, a thin wrapper around the library's command-line interface.

#[cfg(feature = "devtools")]
use atoll_cli::devtools::main as run;
#[cfg(not(feature = "devtools"))]
use atoll_cli::main as run;

/// The global memory allocator. RocksDB also uses it, through the `override` feature of the
/// `mimalloc` crate.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    run()
}
