//! `atoll-testing damage`: corrupts rows of a stopped node to simulate a memory fault. Used in
//! failure drills and scrub tests.

use std::error::Error;
use std::path::PathBuf;

use atoll_core::format::keys::RowKey;
use atoll_core::format::keys::digest::{DigestKey, decode_sum, encode_sum};
use atoll_core::format::values::decode_row;
use atoll_core::model::ids::{Key, Namespace, PartitionId};
use atoll_core::model::partitions::{DigestSum, RowHasher, partition_of};
use atoll_core::model::records::rows::Row;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};
use atoll_storage::{RocksConfig, RocksStore, permissions, read};
use clap::Args;

/// Arguments of `atoll-testing damage`.
#[derive(Debug, Args)]
#[command(after_help = "\
Flips one bit of the first byte of each value, so that `right` becomes `Right`. Never use it on data that you need.

Example:
  atoll-testing damage --data .atoll/ap-south-1 demo greeting")]
pub(crate) struct DamageArgs {
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Update the digest to match the corrupt rows, so that only a comparison with other replicas
    /// detects them
    #[arg(long)]
    with_digest: bool,
    /// Namespace of the registers
    namespace: Namespace,
    /// Keys of the registers to corrupt
    #[arg(required = true, value_parser = |text: &str| Key::new(text))]
    keys: Vec<Key>,
}

impl DamageArgs {
    pub(crate) fn run(&self) -> Result<(), Box<dyn Error>> {
        permissions::create_private_files();
        permissions::check_owner(&self.data)?;
        let not_a_data_dir = || {
            format!(
                "{} is not a data directory: specify the data directory of a stopped node",
                self.data.display()
            )
        };
        if !self.data.join("db").is_dir() {
            return Err(not_a_data_dir().into());
        }
        let (store, _) = RocksStore::open(&self.data, RocksConfig::default())?;
        let identity = read(&store, &self.data)?.ok_or_else(not_a_data_dir)?;
        for key in &self.keys {
            let partition = partition_of(&self.namespace, key, identity.partitions);
            let set = self.flip(&store, partition, key)?;
            store.write(&[set], Durability::Synced)?;
        }
        Ok(())
    }

    fn flip(&self, store: &dyn Store, partition: PartitionId, key: &Key) -> Result<WriteSet, Box<dyn Error>> {
        let missing = || {
            format!(
                "this node has no value for {}/{}: specify a register stored on this node",
                self.namespace,
                key.as_str()
            )
        };
        let record = RecordId::new(self.namespace.clone(), RecordType::Register, key.clone());
        let key = RowKey::encode(partition, &record.row());
        let original = store.get(Family::Rows, &key)?.ok_or_else(missing)?;
        let offset = value_offset(&original).ok_or_else(missing)?;
        let mut corrupted = original.to_vec();
        corrupted[offset] ^= b'a' ^ b'A';
        let mut set = WriteSet::new();
        set.put(Family::Rows, &key, &corrupted);
        if self.with_digest {
            let hasher = RowHasher::default();
            let leaf = hasher.leaf(&key);
            let leaf = DigestKey { partition, leaf }.encode();
            let sum = decode_sum(&store.get(Family::Meta, &leaf)?.ok_or_else(missing)?)?;
            let sum = sum.0.wrapping_sub(hasher.row(&key, &original).0);
            let sum = DigestSum(sum.wrapping_add(hasher.row(&key, &corrupted).0));
            set.put(Family::Meta, &leaf, &encode_sum(sum));
        }
        Ok(set)
    }
}

/// Returns the offset of the newest value in an encoded register row, or `None` if the value is
/// deleted or empty.
fn value_offset(row: &[u8]) -> Option<usize> {
    let Ok(Row::Register(register)) = decode_row(RecordType::Register, row) else {
        return None;
    };
    let value = &register.versions().last()?.content.as_ref()?.payload;
    let mut windows = row.windows(value.len().max(1));
    windows.rposition(|window| window == value)
}
