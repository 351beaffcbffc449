//! A peer's secret key.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;

use anyhow::{Context, Result};
use coordinatorless::types::PeerId;
use coordinatorless::wire::{Keys, Scheme};

use super::PeerDir;
use super::disk::make_private;
use crate::output::usage;

impl PeerDir {
    /// Reads the peer's key. Creates one if there is none, readable only by its owner.
    ///
    /// # Errors
    /// The key file is damaged, or cannot be read or written.
    pub fn key(&self) -> Result<Keys> {
        let path = self.0.join("key");
        match fs::read_to_string(&path) {
            Ok(text) => {
                let secret = PeerId::from_hex(text.trim()).ok_or_else(|| {
                    usage(format!(
                        "{} is damaged: expected 64 hexadecimal digits. Restore it from a copy; or delete it to become a new member, without your points",
                        path.display()
                    ))
                })?;
                if fs::metadata(&path)?.permissions().mode() & 0o077 != 0 {
                    tracing::warn!(
                        "other users of this machine could read {}, this peer's key",
                        path.display()
                    );
                    make_private(&path, 0o600).with_context(|| format!("cannot protect {}", path.display()))?;
                }
                Ok(Keys::new(secret.0, Scheme::Ed25519))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let secret: [u8; 32] = rand::random();
                let aside = path.with_extension("new");
                let write = || -> std::io::Result<()> {
                    let mut options = OpenOptions::new();
                    let mut file = options
                        .write(true)
                        .create(true)
                        .truncate(true)
                        .mode(0o600)
                        .open(&aside)?;
                    writeln!(file, "{}", PeerId(secret))?;
                    file.sync_all()?;
                    fs::rename(&aside, &path)
                };
                write().with_context(|| format!("cannot write {}", path.display()))?;
                Ok(Keys::new(secret, Scheme::Ed25519))
            }
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Makes a new key. Renames the former one to `key.ID`, and returns the path of that file. Deletes the accumulators and the file `port`, which
    /// belong to the former key.
    ///
    /// # Errors
    /// The key file is damaged, or the disk fails.
    pub fn replace_key(&self) -> Result<PathBuf> {
        let former = self.0.join(format!("key.{}", self.key()?.id().short()));
        for path in [self.accumulators(), self.0.join("port")] {
            let removed = match path.is_dir() {
                true => fs::remove_dir_all(&path),
                false => fs::remove_file(&path),
            };
            if let Err(error) = removed
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(error).with_context(|| format!("cannot remove {}", path.display()));
            }
        }
        fs::rename(self.0.join("key"), &former)
            .with_context(|| format!("cannot rename the key in {}", self.0.display()))?;
        self.key()?;
        Ok(former)
    }
}
