//! The `atoll` binary, a thin wrapper around [`atoll::cli`].

/// The global memory allocator. RocksDB also uses it, through the `override` feature of the
/// `mimalloc` crate.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    atoll::cli::main()
}
