//! Checks a folder into which a command is to write.

use std::path::Path;

use anyhow::Result;

use super::errors::usage;

/// Folder that some file systems create in their root. So an otherwise empty disk contains it.
const LOST_AND_FOUND: &str = "lost+found";

/// Checks that `path` is an empty folder or does not exist. `option` is the option that named the folder; error messages start with it.
///
/// # Errors
/// The folder is not empty, or the path is not a folder (exit code 2).
pub fn must_be_new(path: &Path, option: &str) -> Result<()> {
    match std::fs::read_dir(path) {
        Ok(entries) => match entries.flatten().find(|entry| entry.file_name() != LOST_AND_FOUND) {
            Some(_) => Err(usage(format!(
                "{option} {}: this folder is not empty; name a new one, or remove it first",
                path.display()
            ))),
            None => Ok(()),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(usage(format!("{option} {}: {error}; name a folder", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_disk_counts_as_an_empty_folder() {
        let disk = tempfile::tempdir().unwrap();
        std::fs::create_dir(disk.path().join(LOST_AND_FOUND)).unwrap();
        assert!(must_be_new(disk.path(), "--dir").is_ok());
        std::fs::write(disk.path().join("photo"), "").unwrap();
        assert!(must_be_new(disk.path(), "--dir").is_err());
    }
}
