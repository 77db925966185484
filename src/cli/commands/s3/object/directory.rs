//! Maps between files in local directories and object keys.

use std::path::{Path, PathBuf};

use crate::client::s3::ObjectName;
use crate::error::{CliError, note};

/// A local file and its destination object.
pub(super) struct LocalFile {
    pub(super) path: PathBuf,
    pub(super) size: u64,
    pub(super) object: ObjectName,
}

/// Recursively lists the files in a directory and assigns each an object name under `base`. Follows
/// symlinks to files. Skips symlinks to directories, because they could form a cycle.
pub(super) fn files_in(dir: &Path, base: &ObjectName) -> Result<Vec<LocalFile>, CliError> {
    let mut files = Vec::new();
    let mut pending_dirs = vec![(dir.to_owned(), base.key.clone())];
    while let Some((dir, prefix)) = pending_dirs.pop() {
        let failed = |source| CliError::file("read", &dir, source);
        for entry in dir.read_dir().map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let path = entry.path();
            let name = entry.file_name();
            let name = name.to_str().ok_or_else(|| {
                CliError::Input(format!(
                    "{} cannot be used as a key: the file name is not valid UTF-8",
                    path.display()
                ))
            })?;
            let key = format!("{prefix}{name}");
            if entry.file_type().map_err(failed)?.is_dir() {
                pending_dirs.push((path, format!("{key}/")));
                continue;
            }
            let metadata = path
                .metadata()
                .map_err(|source| CliError::file("read", &path, source))?;
            if metadata.is_file() {
                files.push(LocalFile {
                    path,
                    size: metadata.len(),
                    object: ObjectName {
                        bucket: base.bucket.clone(),
                        key,
                    },
                });
            } else {
                note(&format!("skipping {}: it is not a regular file", path.display()));
            }
        }
    }
    Ok(files)
}

/// Maps an object key to a file path under `dir`. Returns `None` if the path would be outside
/// `dir`, or could collide with the path of another key.
pub(super) fn path_for_key(dir: &Path, prefix: &str, key: &str) -> Option<PathBuf> {
    let rest = key.strip_prefix(prefix)?;
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
    rest.split('/').all(is_name).then(|| dir.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_become_keys() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("a/b")).unwrap();
        for name in ["x", "a/y", "a/b/z"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        std::os::unix::fs::symlink(dir.path(), dir.path().join("a/circle")).unwrap();
        let found = files_in(dir.path(), &"photos/2026/".parse().unwrap()).unwrap();
        let mut found: Vec<_> = found
            .iter()
            .map(|file| (file.object.to_string(), file.size))
            .collect();
        found.sort();
        let expected = [
            ("photos/2026/a/b/z", 5),
            ("photos/2026/a/y", 3),
            ("photos/2026/x", 1),
        ];
        assert_eq!(found, expected.map(|(name, size)| (name.to_owned(), size)));
    }

    #[test]
    fn keys_cannot_escape_directory() {
        let path = |key| path_for_key(Path::new("to"), "2026/", key);
        assert_eq!(path("2026/a/b"), Some("to/a/b".into()));
        for key in [
            "2026/../x",
            "2026/a/../../x",
            "2026//etc/passwd",
            "2026/a//b",
            "2026/.",
            "2026/",
            "x",
            "2026/\0",
        ] {
            assert_eq!(path(key), None, "{key}");
        }
    }
}
