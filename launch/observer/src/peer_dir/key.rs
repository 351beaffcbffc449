//! A peer's secret key.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use coordinatorless::types::PeerId;
use coordinatorless::wire::{Keys, Scheme};

use super::PeerDir;
use super::disk::{make_private, write_with_mode};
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
                self.write_secret("key", &PeerId(secret).to_string())?;
                Ok(Keys::new(secret, Scheme::Ed25519))
            }
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Writes a file of one line that only its owner can read.
    pub(crate) fn write_secret(&self, name: &str, line: &str) -> Result<()> {
        write_with_mode(&self.0.join(name), &[line.as_bytes(), b"\n"], 0o600)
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
