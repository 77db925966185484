//! Modes of the files and directories that commands create.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::harness::{Cluster, atoll, free_port};

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

fn tree(path: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(path).into_iter().flatten();
    let descendants = children.flat_map(|child| tree(&child.unwrap().path()));
    descendants.chain([path.to_owned()]).collect()
}

#[track_caller]
fn assert_private(root: &Path) {
    let mut exposed = tree(root);
    exposed.retain(|path| mode(path) & 0o077 != 0);
    assert!(exposed.is_empty(), "{exposed:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_owner_can_access_the_data_directory() {
    let cluster = Cluster::builder().regions(1).nodes(1).prepare().await;
    let us = cluster.us();
    let s3 = format!("s3 = \"127.0.0.1:{}\"\nquic =", free_port());
    us.edit_config(|text| text.replace("quic =", &s3));
    us.start().await;
    let run = |arguments: &[&str]| atoll(&[arguments, &["--endpoint", &us.url()]].concat()).expect(0);
    let file = cluster.dir().join("file");
    let name = file.to_str().unwrap();
    fs::write(&file, vec![7; 100_000]).unwrap();
    run(&["bucket", "create", "photos"]);
    run(&["object", "put", name, "photos/a"]);
    us.put("k", "v").await;

    // Downloads keep the mode of the file that they replace.
    for download in [
        &["get", "shop", "k", "--output", name][..],
        &["object", "get", "photos/a", name],
    ] {
        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        run(download);
        assert_eq!(mode(&file), 0o640, "{download:?}");
    }
    us.stop().await;
    assert_private(&us.data());
    atoll(&["verify", "--data", us.data().to_str().unwrap()]).expect(0);
    assert_private(&us.data());

    // An existing directory is restricted at startup, but unrelated files in it are left alone.
    let unrelated = us.data().join("notes");
    fs::write(&unrelated, "").unwrap();
    for path in tree(&us.data()) {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }
    us.start().await;
    us.stop().await;
    assert_eq!(mode(&unrelated), 0o755);
    fs::remove_file(unrelated).unwrap();
    assert_private(&us.data());
}

#[test]
fn directories_created_for_private_keys_are_private() {
    let root = tempfile::tempdir().unwrap();
    for command in [&["key", "init"][..], &["certs", "init", "--cluster", "test"]] {
        let directory = root.path().join(command[0]);
        atoll(&[command, &["--dir", directory.to_str().unwrap()]].concat()).expect(0);
        assert_eq!(mode(&directory), 0o700, "{command:?}");
    }
}
