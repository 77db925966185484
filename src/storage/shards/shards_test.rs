//! Tests of both shard stores.

use atoll_core::model::objects::{PackId, Scheme, Shard, Stripe};
use tempfile::TempDir;

use super::*;
use crate::disks::disks_test::{configured, disks_in};

const ID: ShardId = ShardId {
    pack: PackId(7 << 56),
    index: 1,
    revision: 2,
};
const LEN: u32 = 3 * BLOCK_BYTES as u32 + 64;

fn content() -> Bytes {
    (0..LEN).map(|index| (index % 251) as u8).collect()
}

fn cipher() -> Option<Arc<Cipher>> {
    Some(Arc::new(Cipher::new(&[1; 32])))
}

fn file(data: &TempDir, directory: &str) -> PathBuf {
    data.path().join(format!("{directory}/07/{ID}"))
}

#[tokio::test]
async fn unreadable_directory_is_not_mistaken_for_an_empty_one() {
    let data = TempDir::new().unwrap();
    let store = FileShards::open(disks_in(&data, &["a"]), None);
    store.put(ID, Tier::Hot, content(), None).await.unwrap();
    // The data directory is searched too. A loop of links fails even for root.
    std::os::unix::fs::symlink("shards", data.path().join("shards")).unwrap();
    let listing = store.list(7).await.unwrap();
    assert_eq!(listing.ids, [ID]);
    assert!(listing.failure.is_some());
    store.put(ID, Tier::Hot, content(), None).await.unwrap();
    store.remove(ID).await.unwrap_err();
}

#[tokio::test]
async fn stores_return_any_range_until_a_shard_is_removed() {
    let data = TempDir::new().unwrap();
    let files = |cipher| Box::new(FileShards::open(disks_in(&data, &["a", "b"]), cipher));
    let stores: [Box<dyn ShardStore>; 3] = [Box::<MemoryShards>::default(), files(None), files(cipher())];
    for store in stores {
        store.put(ID, Tier::Hot, content(), None).await.unwrap();
        for range in [0..LEN, 5..6, 32_767..32_769, LEN - 1..LEN] {
            let expected = content().slice(range.start as usize..range.end as usize);
            assert!(store.read(ID, range).await.unwrap() == expected);
        }
        assert_eq!(store.list(7).await.unwrap().ids, [ID]);
        assert_eq!(store.probe(vec![ID]).await.unwrap(), [ShardState::Present]);
        store.remove(ID).await.unwrap();
        assert_eq!(store.read(ID, 0..1).await, Err(ShardError::Missing(ID)));
        assert_eq!(store.probe(vec![ID]).await.unwrap(), [ShardState::Missing]);
    }
}

#[tokio::test]
async fn corruption_affects_only_its_block() {
    for (cipher, directory) in [(None, "shards"), (cipher(), "shards-encrypted")] {
        let data = TempDir::new().unwrap();
        let store = FileShards::open(disks_in(&data, &[]), cipher);
        store.put(ID, Tier::Hot, content(), None).await.unwrap();
        let mut stored = fs::read(file(&data, directory)).unwrap();
        stored[100] ^= 1;
        stored.pop();
        fs::write(file(&data, directory), stored).unwrap();
        for (range, is_intact) in [(0..1, false), (40_000..70_000, true), (LEN - 1..LEN, false)] {
            assert_eq!(store.read(ID, range).await.is_ok(), is_intact);
        }
        assert_eq!(store.probe(vec![ID]).await.unwrap(), [ShardState::Corrupt]);
    }
}

#[tokio::test]
async fn corrupt_and_incomplete_shards_leave_a_draining_disk() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a"]);
    let store = FileShards::open(disks.clone(), None);
    store.put(ID, Tier::Hot, content(), None).await.unwrap();
    let path = file(&data, "a/shards");
    let mut stored = fs::read(&path).unwrap();
    stored[100] ^= 1;
    fs::write(&path, &stored).unwrap();
    fs::write(path.with_extension(INCOMPLETE), "torn").unwrap();
    disks.configure(&configured(&["a-", "b"])).unwrap();
    store.relocate(ID, Tier::Hot, None).await.unwrap_err();
    assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 0);
    assert!(fs::read(file(&data, "b/shards")).unwrap() == stored);
}

#[tokio::test]
async fn shard_moves_to_the_right_disk_and_gets_encrypted() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a"]);
    FileShards::open(disks.clone(), None)
        .put(ID, Tier::Warm, content(), None)
        .await
        .unwrap();
    let store = FileShards::open(disks.clone(), cipher());
    let mut previous = file(&data, "a/shards");
    assert!(store.unencrypted_bytes() > 0);
    for (names, disk) in [
        (&["a"][..], "a"),
        (&["a", "warm"], "warm"),
        (&["a", "warm-"], "a"),
    ] {
        disks.configure(&configured(names)).unwrap();
        store.relocate(ID, Tier::Warm, None).await.unwrap();
        let expected = file(&data, &format!("{disk}/shards-encrypted"));
        assert!(expected.exists() && !previous.exists(), "{names:?}");
        previous = expected;
    }
    assert!(store.read(ID, 0..LEN).await.unwrap() == content());
    assert_eq!(store.unencrypted_bytes(), 0);
}

#[tokio::test]
async fn description_is_added_to_an_old_shard_and_survives_encryption() {
    let shard = Shard {
        id: ID,
        node: "described-node".parse().unwrap(),
        checksum: 0,
    };
    let stripe = Stripe {
        scheme: Scheme { data: 1, parity: 0 },
        shard_bytes: LEN,
        shards: vec![shard],
    };
    let description = PackDescription {
        catalog: PackId(1),
        tier: Tier::Hot,
        stripe,
        contents: Vec::new(),
    };
    let data = TempDir::new().unwrap();
    let store = FileShards::open(disks_in(&data, &[]), None);
    store.put(ID, Tier::Hot, content(), None).await.unwrap();
    assert!(!store.is_described(ID).await.unwrap());
    assert_eq!(store.description(ID).await.unwrap(), None);
    store.describe(ID, description.clone()).await.unwrap();
    for (cipher, directory) in [(None, "shards"), (cipher(), "shards-encrypted")] {
        let store = FileShards::open(disks_in(&data, &[]), cipher.clone());
        store.relocate(ID, Tier::Hot, Some(LEN)).await.unwrap();
        assert!(store.is_described(ID).await.unwrap());
        assert_eq!(store.description(ID).await.unwrap().unwrap(), description);
        assert!(store.read(ID, 0..LEN).await.unwrap() == content());
        let stored = fs::read(file(&data, directory)).unwrap();
        let is_readable = String::from_utf8_lossy(&stored).contains("described-node");
        assert_eq!(is_readable, cipher.is_none());
        // Version 1.0 reads the last block up to its full size or the end of the file.
        let overhead = cipher.as_ref().map_or(CHECKSUM_BYTES, |_| SEALED_OVERHEAD_BYTES);
        let last = stored.chunks(BLOCK_BYTES + overhead).nth(3).unwrap();
        assert!(open_block(&block_context(ID, 3), last, cipher.as_deref(), &mut Vec::new()).is_some());
    }
}
