//! Tests of disk markers, and of the chunk store on several disks.

use std::os::unix::fs::symlink;

use atoll_core::model::objects::{Chunk, ChunkId, ChunkScope};
use atoll_runtime::env::{ChunkStore as _, SystemClock};
use bytes::Bytes;
use tempfile::TempDir;

use super::*;
use crate::{FileChunks, MemoryStore};

/// Returns the configuration of disks below the data directory. A trailing `-` marks a draining
/// disk.
pub(crate) fn configured(names: &[&str]) -> Vec<DiskConfig> {
    let disks = names.iter().map(|name| DiskConfig {
        path: name.trim_end_matches('-').into(),
        class: if name.starts_with("warm") {
            Tier::Warm
        } else {
            Tier::Hot
        },
        is_draining: name.ends_with('-'),
    });
    disks.collect()
}

pub(crate) fn disks_in(data: &TempDir, names: &[&str]) -> Disks {
    let disks = Disks::new(data.path(), 0);
    disks.configure(&configured(names)).unwrap();
    disks
}

fn states(disks: &Disks) -> Vec<DiskState> {
    disks.reports().iter().map(|disk| disk.state).collect()
}

#[tokio::test]
async fn empty_mount_point_is_not_used_until_it_is_adopted() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a", "b"]);
    let path = data.path().join("a");
    fs::remove_file(path.join("atoll-disk")).unwrap();
    disks.check().await;
    for disks in [&disks, &disks_in(&data, &["a", "b"])] {
        assert_eq!(states(disks), [DiskState::Failed, DiskState::Healthy]);
        assert!((0..20).all(|key| disks.select(Tier::Hot, 1, key).unwrap().path != path));
    }
    assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
    permit_adoption(&path, AdoptionMode::IfEmpty).unwrap();
    disks.check().await;
    assert_eq!(states(&disks), [DiskState::Healthy; 2]);
}

#[test]
fn unusable_disks_are_rejected() {
    let data = TempDir::new().unwrap();
    let other = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a"]);
    let _other = disks_in(&other, &["a"]);
    symlink(data.path().join("a"), data.path().join("alias")).unwrap();
    for (path, expected) in [
        (data.path().join("alias"), "list each directory once"),
        (other.path().join("a"), "belongs to a different data directory"),
        (other.path().join("absent"), "does not exist"),
        (data.path().to_owned(), "is the data directory"),
    ] {
        let error = disks
            .configure(&configured(&["a", path.to_str().unwrap()]))
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(states(&disks), [DiskState::Healthy]);
    }
}

#[tokio::test]
async fn corrupt_and_undecodable_segments_leave_a_draining_disk() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a"]);
    let store = Arc::new(MemoryStore::new());
    let chunks = FileChunks::open(disks.clone(), store, None, Arc::new(SystemClock::default())).unwrap();
    chunks.put(Bytes::from("corrupt").into()).await.unwrap();
    let segment = |disk: &str, number: u32| {
        data.path()
            .join(format!("{disk}/{CHUNKS_DIRECTORY}/{number:010}.segment"))
    };
    let mut corrupt = fs::read(segment("a", 1)).unwrap();
    *corrupt.last_mut().unwrap() ^= 1;
    fs::write(segment("a", 1), &corrupt).unwrap();
    fs::write(segment("a", 7), [1; 1000]).unwrap();

    disks.configure(&configured(&["a-", "b"])).unwrap();
    while chunks.reconcile_disks().await.unwrap().is_moving {}
    disks.check().await;
    assert_eq!(states(&disks), [DiskState::Drained, DiskState::Healthy]);
    assert_eq!(fs::read(segment("b", 1)).unwrap(), corrupt);
    assert_eq!(fs::read(segment("b", 7)).unwrap(), [1; 1000]);
}

#[tokio::test]
async fn disk_that_cannot_be_listed_is_not_drained() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a-", "b"]);
    let path = data.path().join("a");
    // A loop of links fails even for root.
    symlink(CHUNKS_DIRECTORY, path.join(CHUNKS_DIRECTORY)).unwrap();
    disks.check().await;
    assert_eq!(states(&disks), [DiskState::Draining, DiskState::Healthy]);
    assert!(disks.reports()[0].error.as_ref().unwrap().contains("cannot list"));
    let error = disks.configure(&configured(&["b"])).unwrap_err();
    assert!(matches!(error, DiskError::NotDrained(_)), "{error}");
    let error = permit_adoption(&path, AdoptionMode::IfEmpty).unwrap_err();
    assert!(error.to_string().contains("cannot list"), "{error}");

    fs::remove_file(path.join(CHUNKS_DIRECTORY)).unwrap();
    disks.check().await;
    assert_eq!(states(&disks), [DiskState::Drained, DiskState::Healthy]);
    assert_eq!(disks.reports()[0].error, None);
}

#[tokio::test]
async fn segment_survives_a_transient_error_during_a_scan() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a"]);
    let open = || {
        let clock = Arc::new(SystemClock::default());
        FileChunks::open(disks.clone(), Arc::new(MemoryStore::new()), None, clock).unwrap()
    };
    let id = open().put(Bytes::from("kept").into()).await.unwrap();

    // A link makes the segment inaccessible without changing its directory afterward.
    let segment = data
        .path()
        .join("a")
        .join(CHUNKS_DIRECTORY)
        .join("0000000001.segment");
    let (hidden, target) = (data.path().join("hidden"), data.path().join("target"));
    fs::rename(&segment, &hidden).unwrap();
    symlink(&target, &segment).unwrap();
    let chunks = open();
    chunks.put(Bytes::from("newer").into()).await.unwrap();
    chunks.reconcile_disks().await.unwrap_err();
    chunks.shred().await.unwrap_err();

    fs::rename(&hidden, &target).unwrap();
    chunks.reconcile_disks().await.unwrap();
    chunks.shred().await.unwrap();
    assert_eq!(chunks.get(id).await.unwrap().unwrap(), "kept");
}

#[tokio::test]
async fn directory_that_existed_only_between_two_scans_is_lost() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a"]);
    let store = Arc::new(MemoryStore::new());
    let chunks = FileChunks::open(disks, store, None, Arc::new(SystemClock::default())).unwrap();
    assert!(!chunks.reconcile_disks().await.unwrap().has_lost_chunks);
    chunks.put(Bytes::from("lost").into()).await.unwrap();
    fs::remove_dir_all(data.path().join("a").join(CHUNKS_DIRECTORY)).unwrap();
    assert!(chunks.reconcile_disks().await.unwrap().has_lost_chunks);
}

#[tokio::test]
async fn replicas_follow_added_drained_and_lost_disks() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &[]);
    let store = Arc::new(MemoryStore::new());
    let chunks = FileChunks::open(disks.clone(), store, None, Arc::new(SystemClock::default()));
    let chunks = chunks.unwrap().with_compression(1);
    let bytes = Bytes::from("GET /index.html 200\n".repeat(10_000));
    let put = async || {
        chunks
            .put(Chunk::new(ChunkScope::default(), bytes.clone()))
            .await
            .unwrap()
    };
    let id: ChunkId = put().await;
    assert!(chunks.usage().disk_bytes < 10_000, "the chunk is compressed");

    for names in [&["a"][..], &["a-", "b"]] {
        disks.configure(&configured(names)).unwrap();
        while chunks.reconcile_disks().await.unwrap().is_moving {}
        assert_eq!(chunks.get(id).await.unwrap().unwrap(), bytes);
    }
    disks.check().await;
    assert_eq!(states(&disks), [DiskState::Drained, DiskState::Healthy]);

    disks.configure(&configured(&["a", "b"])).unwrap();
    fs::remove_dir_all(data.path().join("b")).unwrap();
    disks.check().await;
    assert!(chunks.reconcile_disks().await.unwrap().has_lost_chunks);
    assert_eq!(chunks.has(&[id]).await.unwrap(), [false]);
    put().await;
    assert_eq!(chunks.get(id).await.unwrap().unwrap(), bytes);
    assert!(!data.path().join("b").exists());
}

#[test]
fn disk_can_be_replaced_as_soon_as_a_write_finds_it_empty() {
    let data = TempDir::new().unwrap();
    let disk = TempDir::new().unwrap();
    let owner = DiskOwner {
        node: "n1".to_owned(),
        data_key: None,
        has_peers: true,
    };
    let disks = Disks::new(data.path(), 0).owned_by(owner);
    let paths = configured(&[disk.path().to_str().unwrap()]);
    disks.configure(&paths).unwrap();
    assert!(permit_adoption(disk.path(), AdoptionMode::IfEmpty).is_err());
    fs::remove_file(disk.path().join("atoll-disk")).unwrap();
    assert!(disks.all().pop().unwrap().check_mounted().is_err());
    permit_adoption(disk.path(), AdoptionMode::IfEmpty).unwrap();
}

#[test]
fn empty_data_directory_adopts_only_the_readable_disks_of_its_node() {
    let disk = TempDir::new().unwrap();
    let start = |node: &str, data_key: &str, peers: &[&str]| {
        let data = TempDir::new().unwrap();
        fs::write(data.path().join(DATA_KEY_FILE), "{}").unwrap();
        let owner = DiskOwner {
            node: node.to_owned(),
            data_key: Some(data_key.to_owned()),
            has_peers: !peers.is_empty(),
        };
        let disks = Disks::new(data.path(), 0).owned_by(owner);
        disks
            .configure(&configured(&[disk.path().to_str().unwrap()]))
            .map(|()| disks.all().pop().unwrap().status.lock().locked.clone())
            .map_err(|error| error.to_string())
    };
    let running = start("n1", "key", &["n3"]).unwrap();
    let marker = fs::read(disk.path().join("atoll-disk")).unwrap();
    assert!(
        start("n1", "key", &["n3"])
            .unwrap_err()
            .contains("a running node")
    );
    assert!(permit_adoption(disk.path(), AdoptionMode::Forced).is_err());
    assert_eq!(fs::read(disk.path().join("atoll-disk")).unwrap(), marker);
    drop(running);
    fs::create_dir_all(disk.path().join("shards/00/shard")).unwrap();
    assert!(start("n2", "key", &["n3"]).unwrap_err().contains("storage adopt"));
    assert!(start("n1", "key", &[]).unwrap_err().contains("storage adopt"));
    assert!(
        start("n1", "other", &["n3"])
            .unwrap_err()
            .contains("another data key")
    );
    start("n1", "key", &["n3"]).unwrap();
    assert!(permit_adoption(disk.path(), AdoptionMode::IfEmpty).is_err());
    permit_adoption(disk.path(), AdoptionMode::Forced).unwrap();
    start("n2", "key", &["n3"]).unwrap();

    // A disk whose data key is unknown must keep its copy of that key.
    let owner_file = disk.path().join("atoll-owner");
    fs::remove_file(&owner_file).unwrap();
    symlink(&owner_file, &owner_file).unwrap();
    permit_adoption(disk.path(), AdoptionMode::Forced).unwrap();
    let error = start("n2", "other", &["n3"]).unwrap_err();
    assert!(error.contains("cannot read its file atoll-owner"), "{error}");
}

#[tokio::test]
async fn segments_with_the_same_number_on_two_disks_are_both_adopted() {
    let data = TempDir::new().unwrap();
    let open = |names| {
        let store = Arc::new(MemoryStore::new());
        FileChunks::open(
            disks_in(&data, names),
            store,
            None,
            Arc::new(SystemClock::default()),
        )
        .unwrap()
    };
    let first = open(&["a"]).put(Bytes::from("first").into()).await.unwrap();
    fs::rename(data.path().join("a"), data.path().join("unmounted")).unwrap();
    let second = open(&["b"]).put(Bytes::from("second").into()).await.unwrap();
    fs::rename(data.path().join("unmounted"), data.path().join("a")).unwrap();
    let chunks = open(&["a", "b"]);
    assert_eq!(chunks.get(first).await.unwrap().unwrap(), "first");
    assert_eq!(chunks.get(second).await.unwrap().unwrap(), "second");
}

#[test]
fn deletion_is_not_confirmed_while_a_failed_disk_may_have_the_copy() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a"]).for_placement(CopyId::parse("eu-1").unwrap());
    let disk = disks.all().pop().unwrap();
    fs::create_dir_all(disks.root(&disk)).unwrap();
    disk.set_failure(Some("unmounted".to_owned()));
    disks.delete_engine().unwrap();
    assert!(disks.confirm_deletion().is_err());
    disk.set_failure(None);
    assert!(disks.confirm_deletion().is_err());
    disks.delete_engine().unwrap();
    disks.confirm_deletion().unwrap();
}

#[tokio::test]
async fn disk_is_not_healthy_while_a_write_hangs() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a"]);
    let disk = disks.all().pop().unwrap();
    disk.on_write_hung();
    disks.check().await;
    assert_eq!(states(&disks), [DiskState::ReadOnly]);
    disk.on_hung_write_ended();
    disks.check().await;
    assert_eq!(states(&disks), [DiskState::Healthy]);
}
