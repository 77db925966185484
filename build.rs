//! Records the location of a shared RocksDB library in the binaries, so that development builds
//! run without `LD_LIBRARY_PATH`. Releases link RocksDB statically (decision 0021).

use std::env;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_STATIC");
    if let Ok(directory) = env::var("ROCKSDB_LIB_DIR")
        && env::var_os("ROCKSDB_STATIC").is_none()
    {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{directory}");
    }
}
