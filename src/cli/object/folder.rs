//! Maps between files in local directories and object keys.

use std::path::{Path, PathBuf};

use crate::cli::client::s3::ObjectName;
use crate::cli::error::CliError;
use crate::cli::object::put::LocalFile;

/// Recursively lists the files in a directory with their object names. Follows symlinks to files,
/// but not symlinks to directories, which could form a cycle.
pub(super) fn files_in(folder: &Path, below: &ObjectName) -> Result<Vec<LocalFile>, CliError> {
    let (mut files, mut folders) = (Vec::new(), vec![(folder.to_owned(), below.key.clone())]);
    while let Some((folder, prefix)) = folders.pop() {
        let failed = |source| CliError::Io {
            action: format!("read {}", folder.display()),
            source,
        };
        for entry in folder.read_dir().map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let (path, name) = (entry.path(), entry.file_name());
            let name = name.to_str().ok_or_else(|| {
                CliError::Input(format!(
                    "{} cannot be used as a key: the file name is not valid UTF-8",
                    path.display()
                ))
            })?;
            let key = format!("{prefix}{name}");
            if entry.file_type().map_err(failed)?.is_dir() {
                folders.push((path, format!("{key}/")));
                continue;
            }
            let metadata = path.metadata().map_err(|source| CliError::Io {
                action: format!("read {}", path.display()),
                source,
            })?;
            if metadata.is_file() {
                files.push(LocalFile {
                    path,
                    size: metadata.len(),
                    object: ObjectName {
                        bucket: below.bucket.clone(),
                        key,
                    },
                });
            }
        }
    }
    Ok(files)
}

/// Returns the path for an object within a directory, or `None` if the key would escape the
/// directory or alias the path of another key.
pub(super) fn place_in(folder: &Path, below: &str, key: &str) -> Option<PathBuf> {
    let rest = key.strip_prefix(below)?;
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
    rest.split('/').all(is_name).then(|| folder.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_all_folders_have_their_places_as_keys() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(folder.path().join("a/b")).unwrap();
        for name in ["x", "a/y", "a/b/z"] {
            std::fs::write(folder.path().join(name), name).unwrap();
        }
        std::os::unix::fs::symlink(folder.path(), folder.path().join("a/circle")).unwrap();
        let found = files_in(folder.path(), &"photos/2026/".parse().unwrap()).unwrap();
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
    fn no_key_leads_out_of_the_folder() {
        let place = |key| place_in(Path::new("to"), "2026/", key);
        assert_eq!(place("2026/a/b"), Some("to/a/b".into()));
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
            assert_eq!(place(key), None, "{key}");
        }
    }
}
